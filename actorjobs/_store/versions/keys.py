"""Find the holders of idempotency and unique keys."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import NamedTuple, TypeVar

from sqlalchemy import Connection

from actorjobs._jobs.versions.payloads import has_same_arguments
from actorjobs._model.payload_fingerprint import has_same_body_format, is_same_payload
from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import as_locking
from actorjobs._store.sql.dialect import KeyColumn, KeyRange
from actorjobs._store.sql.new_rows import NewRun, digest_at, fingerprint
from actorjobs._store.sql.run_rows import row_to_envelope, row_to_run
from actorjobs._store.sql.run_types import KeyedRun, RunRow, select_runs
from actorjobs.errors import EncryptionKeyMissing, PayloadInvalid, RunStateConflict, WorkerIncompatible

K = TypeVar("K")
R = TypeVar("R", bound=KeyedRun)


@dataclass(frozen=True)
class KeyHolder(KeyedRun):
    """A run that holds an idempotency key, with the columns that identify its arguments."""

    version: int
    first_version: int | None
    fingerprint: str | None


class WantedKey(NamedTuple):
    """A dispatch, and its idempotency key or unique digest if it has one."""

    envelope: Envelope
    key: str | None


def fetch_in_ranges(
    context: StoreContext,
    connection: Connection,
    row_type: type[R],
    column: KeyColumn,
    wanted: Sequence[KeyRange],
    *,
    lock: bool = False,
    latest: bool = False,
) -> list[list[R]]:
    """Return the runs of each range in ID order.

    With `latest`, MariaDB and MySQL ignore the snapshot of a caller's transaction, which
    takes gap locks. PostgreSQL keeps the snapshot.
    """
    if not wanted:
        return []
    ranges = set(wanted)
    query = select_runs(row_type)
    if lock:
        query = as_locking(query, False)
    stored = context.dialect.fetch_by_key(connection, context.namespace, column, ranges, query)
    if stored is None:
        ids = context.dialect.find_by_key(connection, context.namespace, column, ranges, latest=latest)
        fetched = list(context.fetch_by_id(connection, row_type, ids, lock=lock, latest=latest).values())
    else:
        fetched = row_type.read_all(context.decrypt_rows(stored))

    # A key may have changed before its run was read or locked, so only the fetched value counts.
    by_key: dict[tuple[str, str, str], list[R]] = {}
    for run in fetched:
        key = run.idempotency_key if column == "idempotency_key" else run.unique_digest
        if key is not None:
            by_key.setdefault((run.tenant, run.job, key), []).append(run)
    keys = sorted(by_key)

    found: list[list[R]] = []
    for tenant, job, low, high in wanted:
        start = bisect_left(keys, (tenant, job, low))
        end = bisect_right(keys, (tenant, job, high))
        in_range = [run for scoped_key in keys[start:end] for run in by_key[scoped_key]]
        found.append(sorted(in_range, key=lambda run: run.id))
    return found


def fetch_holders(
    context: StoreContext,
    connection: Connection,
    row_type: type[R],
    column: KeyColumn,
    new: Mapping[K, NewRun],
    *,
    lock: bool = False,
    latest: bool = False,
) -> dict[K, R]:
    """Return the run that now holds the key of each new run, if any. See `fetch_in_ranges`."""
    wanted = {index: WantedKey(envelope, row[column]) for index, (envelope, row) in new.items()}
    return fetch_holders_of_keys(context, connection, row_type, column, wanted, lock=lock, latest=latest)


def fetch_holders_of_keys(
    context: StoreContext,
    connection: Connection,
    row_type: type[R],
    column: KeyColumn,
    wanted: Mapping[K, WantedKey],
    *,
    lock: bool = False,
    latest: bool = False,
) -> dict[K, R]:
    """Return the holders like `fetch_holders`, for dispatches that have no row."""
    now = cache(partial(context.now, connection))
    ranges: dict[K, KeyRange] = {}
    for index, (envelope, key) in wanted.items():
        if column == "unique_digest" and key is not None and (envelope.unique or {}).get("period"):
            key = digest_at(key, envelope.unique, now())
        if key is not None:
            ranges[index] = KeyRange(envelope.tenant or "", envelope.job, key, key)
    found = fetch_in_ranges(context, connection, row_type, column, list(ranges.values()), lock=lock, latest=latest)
    return {index: holders[-1] for index, holders in zip(ranges, found, strict=True) if holders}


def incomparable_error(envelope: Envelope, run_id: str, version: int) -> RunStateConflict:
    """Return the error for a dispatch that may duplicate a run of another version."""
    return WorkerIncompatible(
        f"This dispatch of {envelope.job} has version {envelope.version}, and may duplicate run {run_id}, whose "
        f"version {version} this process cannot read. "
        "Dispatch from a process that has the newest version of the job."
    )


def is_repeated(
    context: StoreContext,
    holder: KeyHolder,
    envelope: Envelope,
    new_fingerprint: str,
    load: Callable[[], Mapping[str, RunRow]],
) -> bool:
    """Return `True` if a dispatch with this fingerprint has the arguments of the run that holds its key.

    `load` returns complete rows by ID, and is called only if the fingerprints are inconclusive.
    """
    held_fingerprint = holder.fingerprint or ""
    is_same = is_same_payload(held_fingerprint, new_fingerprint)
    has_same_version = (holder.first_version or holder.version) == envelope.version
    if is_same and has_same_version:
        return True
    if has_same_body_format(held_fingerprint, new_fingerprint) and (is_same or has_same_version):
        return is_same  # Published jobs are compared by what was sent.
    stored = load().get(holder.id)
    if stored is None:
        return is_same
    values = stored.to_values()
    if stored.generation > 1:
        if stored.first_payload is None:
            return is_same
        values |= {"payload": stored.first_payload, "version": stored.first_version}
    verdict = has_same_arguments(context.jobs.definitions.get(envelope.job), row_to_run(values), envelope)
    return is_same if verdict is None else verdict


def has_payload(context: StoreContext, run: RunRow, envelope: Envelope) -> bool:
    """Return `False` if the envelope would raise `IdempotencyConflict` under the run's key.

    The run needs no key. A corrupt or undecryptable payload is not known to differ.
    """
    try:
        stored = row_to_envelope(run)
    except (PayloadInvalid, EncryptionKeyMissing):
        return True
    if fingerprint(stored) == fingerprint(envelope) and stored.version == envelope.version:
        return True
    holder = replace(KeyHolder.read(run.to_values()), fingerprint=run.fingerprint or fingerprint(stored))
    return is_repeated(context, holder, envelope, fingerprint(envelope), lambda: {run.id: run})
