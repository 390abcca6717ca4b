"""Find the holders of idempotency and unique keys."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from operator import itemgetter
from typing import Any, TypeVar

from sqlalchemy import Connection, select

from actorjobs._jobs.versions.payloads import has_same_arguments
from actorjobs._model.payload_fingerprint import has_same_body_format, is_same_payload
from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import as_locking
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.dialect import KeyColumn, KeyRange
from actorjobs._store.sql.new_rows import NewRun, digest_at
from actorjobs._store.sql.run_rows import row_to_run
from actorjobs.errors import RunStateConflict, WorkerIncompatible

K = TypeVar("K")


def fetch_in_ranges(
    context: StoreContext,
    connection: Connection,
    column: KeyColumn,
    wanted: Sequence[KeyRange],
    columns: Iterable[str] = (),
    *,
    lock: bool = False,
    latest: bool = False,
) -> list[list[Values]]:
    """Return the runs of each range in ID order.

    The rows have `id`, `tenant`, `job`, the key, and `columns`. With `latest`, the
    snapshot of a caller's transaction is ignored, which takes gap locks on MySQL.
    """
    if not wanted:
        return []
    ranges = set(wanted)
    query = _build_query(column, *columns)
    final_query = as_locking(query, False) if lock else query
    stored = context.dialect.fetch_by_key(connection, context.namespace, column, ranges, final_query)
    if stored is None:
        ids = context.dialect.find_by_key(connection, context.namespace, column, ranges, latest=latest)
        fetched = list(context.fetch_by_id(connection, query, ids, lock=lock, latest=latest).values())
    else:
        fetched = [row if context.cipher.keys is None else context.cipher.decrypt_row(row) for row in stored]
    # A key may have changed before its run was read or locked, so only the fetched value counts.
    position = itemgetter("tenant", "job", column)
    rows = sorted((row for row in fetched if row[column] is not None), key=position)
    positions = list(map(position, rows))

    def find(tenant: str, job: str, low: str, high: str) -> list[Values]:
        return rows[bisect_left(positions, (tenant, job, low)) : bisect_right(positions, (tenant, job, high))]

    return [sorted(find(*keys), key=itemgetter("id")) for keys in wanted]


@cache
def _build_query(*columns: str) -> Any:
    return select(*runs.c[*dict.fromkeys(("id", "tenant", "job", *columns))])


def fetch_holders(
    context: StoreContext,
    connection: Connection,
    column: KeyColumn,
    new: Mapping[K, NewRun],
    columns: Iterable[str] = (),
    *,
    lock: bool = False,
    latest: bool = False,
) -> dict[K, Values]:
    """Return the run that now holds the key of each new run, if any. See `fetch_in_ranges`."""
    keys = _compute_stored_keys(context, connection, column, new)
    ranges = [KeyRange(new[index][0].tenant or "", new[index][0].job, key, key) for index, key in keys.items()]
    found = fetch_in_ranges(context, connection, column, ranges, columns, lock=lock, latest=latest)
    return {index: rows[-1] for index, rows in zip(keys, found, strict=True) if rows}


def _compute_stored_keys(
    context: StoreContext, connection: Connection, column: KeyColumn, new: Mapping[K, NewRun]
) -> dict[K, str]:
    keys = {index: row[column] for index, (_, row) in new.items() if row[column] is not None}
    if column == "unique_digest" and any((new[index][0].unique or {}).get("period") for index in keys):
        now = context.now(connection)
        return {index: digest_at(digest, new[index][0].unique, now) or "" for index, digest in keys.items()}
    return keys


def incomparable_error(envelope: Envelope, run_id: str, version: int) -> RunStateConflict:
    """Return the error for a dispatch that may duplicate a run of another version."""
    return WorkerIncompatible(
        f"This dispatch of {envelope.job} has version {envelope.version}, and may duplicate run {run_id}, whose "
        f"version {version} this process cannot read. "
        "Dispatch from a process that has the newest version of the job."
    )


def is_repeated(context: StoreContext, holder: Values, new: NewRun, load: Callable[[], Mapping[str, Values]]) -> bool:
    """Return `True` if a dispatch has the arguments of the run that holds its key.

    `load` returns complete rows by ID, and is called only if the fingerprints are inconclusive.
    """
    envelope, row = new
    fingerprints = holder["fingerprint"] or "", row["fingerprint"]
    is_same = is_same_payload(*fingerprints)
    has_same_version = (holder["first_version"] or holder["version"]) == envelope.version
    if is_same and has_same_version:
        return True
    if has_same_body_format(*fingerprints) and (is_same or has_same_version):
        return is_same  # Published jobs are compared by what was sent.
    stored = load().get(holder["id"])
    if stored is not None and stored["generation"] > 1:
        stored = {**stored, "payload": stored["first_payload"], "version": stored["first_version"]}
    if stored is None or stored["payload"] is None:
        return is_same
    verdict = has_same_arguments(context.jobs.definitions.get(envelope.job), row_to_run(stored), envelope)
    return is_same if verdict is None else verdict
