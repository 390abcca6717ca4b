"""Writes stored values anew with the first key, so that the other keys can be taken away."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Table, and_, literal, or_, select, update

from actorjobs._codec.encryption import ENCRYPTED, Keys, is_encrypted, parse_key_id
from actorjobs._store.context import StoreContext
from actorjobs._store.schedules import scheduled_job_name
from actorjobs._store.schema.tables import metadata, runs
from actorjobs._store.sql.cipher import COLUMNS, CORRUPT
from actorjobs._store.workflows.batches import callback_jobs

ROWS_AT_ONCE: Final = 200


@dataclass(slots=True, kw_only=True)
class Rotation:
    """What `Runtime.rotate_keys` has found. The numbers count values: a payload, a result, an error and so on."""

    changed: int = 0
    """Written anew; in a dry run, to be written."""
    missed: int = 0
    """Others changed or locked them at the same moment. Rotate again."""
    missing_keys: Counter[str] = field(default_factory=Counter[str])
    """Not readable, by the id of the key that they need."""
    corrupt: int = 0
    """Not readable, because somebody has changed them."""
    unknown_jobs: Counter[str] = field(default_factory=Counter[str])
    """Not encrypted, by job. This process does not know these jobs, which may have `encrypt=False`."""


class _Change(NamedTuple):
    key: tuple[Any, ...]
    column: str
    old: str
    new: str


class Rotator:
    """One pass through all encrypted columns of a namespace. It locks a few rows at a time, and waits for none."""

    def __init__(self, core: StoreContext, keys: Keys, *, decrypt: bool, dry_run: bool) -> None:
        self._context, self._cipher, self._keys = core, core.cipher, keys
        self._decrypts = decrypt
        self._is_dry = dry_run
        self._found = Rotation()

    async def rotate(self) -> Rotation:
        for name in COLUMNS:
            await self._rotate(metadata.tables[name])
        return self._found

    async def _rotate(self, table: Table) -> None:
        key, names = [*table.primary_key], COLUMNS[table.name]
        query = select(*key, *(table.c[name] for name in names)).order_by(*key).limit(ROWS_AT_ONCE)
        if "namespace" in table.c:
            query = query.add_columns(table.c.get("job", literal(""))).where(
                table.c.namespace == self._context.namespace
            )
        else:
            query = query.add_columns(runs.c.job).join(runs, runs.c.id == table.c.run_id)
            query = query.where(runs.c.namespace == self._context.namespace)
        page, owner = query, int(key[0].name == "namespace")
        while rows := await self._context.database.read(partial(_read, page)):
            changes = [
                _Change(tuple(row[: len(key)]), name, old, new)
                for row in rows
                for name, old in zip(names, row[len(key) :], strict=False)
                if (new := self._anew(row[-1], row[owner], name, old)) is not None
            ]
            written = len(changes)
            if changes and not self._is_dry:
                written = await self._context.database.write(partial(_write, table, changes))
            self._found.changed += written
            self._found.missed += len(changes) - written
            # Not as a comparison of rows, for which MariaDB uses no index.
            first, last = rows[-1][0], rows[-1][len(key) - 1]
            page = query.where(key[0] >= first, or_(key[0] > first, key[-1] > last))

    def _anew(self, job: str, owner: str, column: str, stored: object) -> str | None:
        """What the value has to become. None if it stays."""
        if not isinstance(stored, str) or not stored:
            return None
        text = self._cipher.decrypt(owner, stored)
        if is_encrypted(text):
            self._found.missing_keys[parse_key_id(text)] += 1
            return None
        if text is CORRUPT:
            self._found.corrupt += 1
            return None
        if self._decrypts:
            return text if is_encrypted(stored) else None
        jobs = callback_jobs(text) if column.endswith("_calls") else [job or scheduled_job_name(text)]
        if unknown := [one for one in jobs if one not in self._cipher.jobs]:
            if not is_encrypted(stored):
                self._found.unknown_jobs[unknown[0]] += 1
                return None
            new = self._keys.encrypt(text, owner).removesuffix("}") + _readable_part(stored)
        elif job:
            new = self._cipher.encrypt(job, owner, text, column)
        else:
            new = self._cipher.encrypt_calls(jobs, owner, text)
        return None if _form(new) == _form(stored) else new


def _readable_part(stored: str) -> str:
    """All after the encrypted bytes."""
    return stored[len(ENCRYPTED) :].partition('"')[2]


def _form(stored: str) -> tuple[str, str] | None:
    """The key of a value and its readable fields. None if it is not encrypted."""
    return (parse_key_id(stored), _readable_part(stored)) if is_encrypted(stored) else None


def _read(query: Any, connection: Connection) -> Sequence[Any]:
    return connection.execute(query).all()


def _write(table: Table, changes: Sequence[_Change], connection: Connection) -> int:
    """Write each value that is not locked, and is still as it was read. Returns their number."""
    key = [*table.primary_key]
    rows = {one.key: and_(*(column == value for column, value in zip(key, one.key, strict=True))) for one in changes}
    locking = select(*key).where(or_(*rows.values())).with_for_update(skip_locked=True)
    locked = {tuple(row) for row in connection.execute(locking)}
    return sum(
        connection.execute(update(table).where(rows[row], table.c[column] == old).values({column: new})).rowcount
        for row, column, old, new in changes
        if row in locked
    )
