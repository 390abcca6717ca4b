"""Re-encrypt stored values with the first key, so that the others can be retired."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Table, and_, literal, or_, select

from actorjobs._codec.encryption import ENCRYPTED, Keys, is_encrypted, parse_key_id
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.batches import callback_jobs
from actorjobs._store.schedules import scheduled_job_name
from actorjobs._store.schema.bulk import update_rows
from actorjobs._store.schema.tables import metadata, runs
from actorjobs._store.sql.cipher import COLUMNS, CORRUPT

ROTATION_BATCH_SIZE: Final = 200


@dataclass(slots=True, kw_only=True)
class Rotation:
    """The result of `Runtime.rotate_keys`.

    The counts refer to stored values, such as a payload, a result or an error, rather
    than to runs.

    Attributes:
        changed: The number of values that were rewritten, or, in a dry run, that would
            have been rewritten.
        missed: The number of values that were locked or changed concurrently. Rotate
            again to cover them.
        missing_keys: The number of values that could not be decrypted, by the ID of the
            missing key.
        corrupt: The number of values that could not be decrypted because they have been
            altered.
        unknown_jobs: The number of values left unencrypted, by job. These jobs are not
            registered in this process, so they might have `encrypt=False`.
    """

    changed: int = 0
    missed: int = 0
    missing_keys: Counter[str] = field(default_factory=Counter[str])
    corrupt: int = 0
    unknown_jobs: Counter[str] = field(default_factory=Counter[str])


class _Change(NamedTuple):
    key: tuple[Any, ...]
    column: str
    old: str
    new: str


class Rotator:
    """One pass over all encrypted columns of a namespace.

    It locks a few rows at a time and skips rows that are already locked.
    """

    def __init__(self, context: StoreContext, keys: Keys, *, decrypt: bool, dry_run: bool) -> None:
        self._context = context
        self._cipher = context.cipher
        self._keys = keys
        self._decrypt = decrypt
        self._dry_run = dry_run
        self._result = Rotation()

    async def rotate(self) -> Rotation:
        for name in COLUMNS:
            await self._rotate(metadata.tables[name])
        return self._result

    async def _rotate(self, table: Table) -> None:
        key = list(table.primary_key)
        names = COLUMNS[table.name]
        query = select(*key, *(table.c[name] for name in names)).order_by(*key).limit(ROTATION_BATCH_SIZE)
        if "namespace" in table.c:
            query = query.add_columns(table.c.get("job", literal(""))).where(
                table.c.namespace == self._context.namespace
            )
        else:
            query = query.add_columns(runs.c.job).join(runs, runs.c.id == table.c.run_id)
            query = query.where(runs.c.namespace == self._context.namespace)
        page = query
        owner_index = int(key[0].name == "namespace")
        while rows := await self._context.read_all(page):
            changes = [
                _Change(tuple(row[: len(key)]), name, old, new)
                for row in rows
                for name, old in zip(names, row[len(key) :], strict=False)
                if (new := self._convert(row[-1], row[owner_index], name, old)) is not None
            ]
            written = len(changes)
            if changes and not self._dry_run:
                written = await self._context.database.write(partial(_write, table, changes))
            self._result.changed += written
            self._result.missed += len(changes) - written
            # Avoid a row-value comparison, for which MariaDB does not use an index.
            first = rows[-1][0]
            last = rows[-1][len(key) - 1]
            page = query.where(key[0] >= first, or_(key[0] > first, key[-1] > last))

    def _convert(self, job: str, owner: str, column: str, stored: object) -> str | None:
        """Return the new stored value, or `None` to leave it unchanged."""
        if not isinstance(stored, str) or not stored:
            return None
        text = self._cipher.decrypt(owner, stored)
        if is_encrypted(text):
            self._result.missing_keys[parse_key_id(text)] += 1
            return None
        if text is CORRUPT:
            self._result.corrupt += 1
            return None
        if self._decrypt:
            return text if is_encrypted(stored) else None
        jobs = callback_jobs(text) if column.endswith("_calls") else [job or scheduled_job_name(text)]
        unknown = [name for name in jobs if name not in self._cipher.jobs]
        if unknown:
            if not is_encrypted(stored):
                self._result.unknown_jobs[unknown[0]] += 1
                return None
            new = self._keys._encrypt(text, owner).removesuffix("}") + _plaintext_suffix(stored)  # pyright: ignore[reportPrivateUsage]
        elif job:
            new = self._cipher.encrypt(job, owner, text, column)
        else:
            new = self._cipher.encrypt_calls(jobs, owner, text)
        return None if _encryption_layout(new) == _encryption_layout(stored) else new


def _plaintext_suffix(stored: str) -> str:
    """Return the text that follows the ciphertext."""
    return stored[len(ENCRYPTED) :].partition('"')[2]


def _encryption_layout(stored: str) -> tuple[str, str] | None:
    """Return the key ID and plaintext fields, or `None` for an unencrypted value."""
    return (parse_key_id(stored), _plaintext_suffix(stored)) if is_encrypted(stored) else None


def _write(table: Table, changes: Sequence[_Change], connection: Connection) -> int:
    """Write the values that are unlocked and unchanged, and return the count."""
    key = list(table.primary_key)
    rows = {
        change.key: and_(*(column == value for column, value in zip(key, change.key, strict=True)))
        for change in changes
    }
    columns = table.c[*sorted({change.column for change in changes})]
    locking = select(*key, *columns).where(or_(*rows.values())).with_for_update(skip_locked=True)
    locked = {tuple(row[column] for column in key): row for row in connection.execute(locking).mappings()}
    valid = [change for change in changes if change.key in locked and locked[change.key][change.column] == change.old]
    names = [column.name for column in key]
    update_rows(
        connection, table, ((dict(zip(names, row, strict=True)), {column: new}) for row, column, _, new in valid)
    )
    return len(valid)
