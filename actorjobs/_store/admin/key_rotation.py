"""Re-encrypt stored values with the first key, so that the others can be retired."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, Select, Table, and_, literal, or_, select

from actorjobs._codec.encryption import ENCRYPTED, Keys, is_encrypted, parse_key_id
from actorjobs._model.unset_fields import convert_marks
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.batches import callback_jobs
from actorjobs._store.schedules import scheduled_job_name
from actorjobs._store.schema.bulk import Change, update_rows
from actorjobs._store.schema.columns import Values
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


class _Row(NamedTuple):
    """A row of any table with encrypted columns."""

    key: tuple[Any, ...]
    """The values of the primary key."""
    owner: str
    """The ID or name to which the row's ciphertexts are bound."""
    job: str
    """The name of the job, or an empty string for a batch or a schedule."""
    stored: Mapping[str, object]
    """The values of the encrypted columns, by name."""


class _Rewrite(NamedTuple):
    """The replacement of one stored value."""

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
        """Rewrite the values, and record whether the namespace is encrypted."""
        if not self._dry_run and not self._decrypt:
            await self._context.encryption.record()
        for name in COLUMNS:
            await self._rotate(metadata.tables[name])
        if not self._dry_run and self._decrypt:
            await self._context.encryption.clear()
        return self._result

    async def _rotate(self, table: Table) -> None:
        query = self._build_query(table)
        page = query
        while results := await self._context.read_all(page):
            rows = [_read_row(table, result) for result in results]
            rewrites = self._plan_rewrites(rows)
            written = len(rewrites)
            if rewrites and not self._dry_run:
                written = await self._context.database.write(partial(_write, table, rewrites))
            self._result.changed += written
            self._result.missed += len(rewrites) - written
            page = query.where(*_is_after(table, rows[-1]))

    def _build_query(self, table: Table) -> Select[Any]:
        """Select the primary key, the encrypted columns and the job of a table's first rows."""
        key = list(table.primary_key)
        encrypted = [table.c[name] for name in COLUMNS[table.name]]
        query = select(*key, *encrypted).order_by(*key).limit(ROTATION_BATCH_SIZE)
        if "namespace" in table.c:
            job = table.c.get("job", literal(""))
            return query.add_columns(job).where(table.c.namespace == self._context.namespace)
        query = query.add_columns(runs.c.job).join(runs, runs.c.id == table.c.run_id)
        return query.where(runs.c.namespace == self._context.namespace)

    def _plan_rewrites(self, rows: Sequence[_Row]) -> list[_Rewrite]:
        rewrites: list[_Rewrite] = []
        for row in rows:
            for column, old in row.stored.items():
                if not isinstance(old, str) or not old:
                    continue
                new = self._convert(row.job, row.owner, column, old)
                if new is not None:
                    rewrites.append(_Rewrite(row.key, column, old, new))
        return rewrites

    def _convert(self, job: str, owner: str, column: str, stored: str) -> str | None:
        """Return the new stored value, or `None` to leave it unchanged."""
        if column == "unset_fields":
            record = convert_marks(stored, lambda marks: self._convert(job, owner, "", marks) or marks)
            return None if record == stored else record
        text = self._cipher.decrypt(owner, stored)
        if is_encrypted(text):
            self._result.missing_keys[parse_key_id(text)] += 1
            return None
        if text is CORRUPT:
            self._result.corrupt += 1
            return None
        if self._decrypt:
            return text if is_encrypted(stored) else None
        jobs = _find_jobs(job, column, text)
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


def _read_row(table: Table, result: Sequence[Any]) -> _Row:
    """Split a result of `Rotator._build_query` into its parts."""
    *values, job = result
    key_length = len(table.primary_key)
    key = tuple(values[:key_length])
    owner = key[1] if "namespace" in table.primary_key.columns else key[0]
    stored = dict(zip(COLUMNS[table.name], values[key_length:], strict=True))
    return _Row(key, owner, job, stored)


def _is_after(table: Table, row: _Row) -> list[ColumnElement[bool]]:
    """Build the conditions for the rows that follow a row in primary key order."""
    columns = list(table.primary_key)
    first = row.key[0]
    last = row.key[-1]
    # Avoid a row-value comparison, for which MariaDB does not use an index.
    return [columns[0] >= first, or_(columns[0] > first, columns[-1] > last)]


def _find_jobs(job: str, column: str, text: str) -> Sequence[str]:
    """Return the jobs whose options determine how a decrypted value is stored."""
    if column.endswith("_calls"):
        return callback_jobs(text)
    if job:
        return [job]
    return [scheduled_job_name(text)]


def _plaintext_suffix(stored: str) -> str:
    """Return the text that follows the ciphertext."""
    return stored[len(ENCRYPTED) :].partition('"')[2]


def _encryption_layout(stored: str) -> tuple[str, str] | None:
    """Return the key ID and plaintext fields, or `None` for an unencrypted value."""
    return (parse_key_id(stored), _plaintext_suffix(stored)) if is_encrypted(stored) else None


def _write(table: Table, rewrites: Sequence[_Rewrite], connection: Connection) -> int:
    """Write the values that are unlocked and unchanged, and return the count."""
    locked = _lock_rows(connection, table, rewrites)
    key_names = [column.name for column in table.primary_key]
    changes: list[Change] = []
    for rewrite in rewrites:
        current = locked.get(rewrite.key)
        if current is not None and current[rewrite.column] == rewrite.old:
            match = dict(zip(key_names, rewrite.key, strict=True))
            changes.append((match, {rewrite.column: rewrite.new}))
    update_rows(connection, table, changes)
    return len(changes)


def _lock_rows(connection: Connection, table: Table, rewrites: Sequence[_Rewrite]) -> dict[tuple[Any, ...], Values]:
    """Lock the rows to rewrite, unless they are already locked, and return them by primary key."""
    key_columns = list(table.primary_key)
    conditions: list[ColumnElement[bool]] = []
    for key in dict.fromkeys(rewrite.key for rewrite in rewrites):
        equalities = [column == value for column, value in zip(key_columns, key, strict=True)]
        conditions.append(and_(*equalities))
    names = sorted({rewrite.column for rewrite in rewrites})
    query = select(*key_columns, *table.c[*names]).where(or_(*conditions)).with_for_update(skip_locked=True)

    locked: dict[tuple[Any, ...], Values] = {}
    for values in connection.execute(query).mappings():
        key = tuple(values[column] for column in key_columns)
        locked[key] = values
    return locked
