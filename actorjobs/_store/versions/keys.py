"""Find the holders of idempotency and unique keys that another release has dispatched.

The unique indexes separate a job's names and, through the digest, its versions. A job
with several of them therefore has a lock. Dispatches with its current name and version
share the lock, because the indexes settle their races. Any other dispatch holds it alone.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cache, partial
from itertools import zip_longest
from operator import itemgetter
from typing import Any, Final, TypeAlias, TypeVar, get_args

from sqlalchemy import Connection, select

from actorjobs._codec import decode
from actorjobs._jobs.options.unique import HASH_LENGTH, payload_digest, version_prefix, with_optional_fields
from actorjobs._jobs.versions.payloads import compute_unique_digest, convert_payload, has_same_arguments
from actorjobs._model.lifecycle import REOPENABLE
from actorjobs._model.run import Envelope, Run, RunState, has_exclusive_key
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import lock_rows, update_runs
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.dialect import KeyColumn, KeyRange
from actorjobs._store.sql.new_rows import NewRun, digest_at, has_same_body_format, is_same_payload
from actorjobs._store.sql.rows import Row, row_to_run
from actorjobs.errors import InvalidOption, PayloadInvalid, RunStateConflict, WorkerIncompatible

K = TypeVar("K")

Lookup: TypeAlias = tuple[Envelope, str, str]
"""An envelope, and an inclusive range of the keys of its job and tenant."""

_CONTENT: Final = slice(len(version_prefix(2)), HASH_LENGTH)
"""The part of a digest that is the same in versions that compare the same values."""


def get_scope(context: StoreContext, envelope: Envelope) -> tuple[str, str]:
    """Return a value that is equal for envelopes whose keys can conflict."""
    return envelope.tenant or "", min(context.jobs.names(envelope.job))


def fetch_in_ranges(
    context: StoreContext,
    connection: Connection,
    column: KeyColumn,
    lookups: Sequence[Lookup],
    columns: Iterable[str] = (),
    *,
    lock: bool = False,
    latest: bool = False,
) -> list[list[Row]]:
    """Return the runs of each lookup in ID order, under all names of the job.

    The rows have `id`, `tenant`, `job`, the key, and `columns`. With `latest`, the
    snapshot of a caller's transaction is ignored, which takes gap locks on MySQL.
    """
    names = cache(context.jobs.names)
    wanted = [
        [KeyRange(scope.tenant or "", job, low, high) for job in names(scope.job)] for scope, low, high in lookups
    ]
    ranges = {keys for group in wanted for keys in group}
    ids = context.dialect.find_by_key(connection, context.namespace, column, ranges, latest=latest) if ranges else ()
    if not ids:
        return [[] for _ in lookups]
    query = select(*runs.c[*dict.fromkeys(("id", "tenant", "job", column, *columns))])
    fetched = context.fetch_by_id(connection, query, ids, lock=lock, latest=latest).values()
    # A key may have changed between the two queries, so only the fetched value counts.
    position = itemgetter("tenant", "job", column)
    rows = sorted((row for row in fetched if row[column] is not None), key=position)
    positions = list(map(position, rows))

    def find(tenant: str, job: str, low: str, high: str) -> list[Row]:
        return rows[bisect_left(positions, (tenant, job, low)) : bisect_right(positions, (tenant, job, high))]

    return [sorted((row for keys in group for row in find(*keys)), key=itemgetter("id")) for group in wanted]


def fetch_holders(
    context: StoreContext,
    connection: Connection,
    column: KeyColumn,
    new: Mapping[K, NewRun],
    columns: Iterable[str] = (),
    *,
    lock: bool = False,
    latest: bool = False,
) -> dict[K, Row]:
    """Return the run that now holds the key of each new run, if any. See `fetch_in_ranges`."""
    keys = _compute_stored_keys(context, connection, column, new)
    lookups = [(new[index][0], key, key) for index, key in keys.items()]
    found = fetch_in_ranges(context, connection, column, lookups, columns, lock=lock, latest=latest)
    return {index: rows[-1] for index, rows in zip(keys, found, strict=True) if rows}


def _compute_stored_keys(
    context: StoreContext, connection: Connection, column: KeyColumn, new: Mapping[K, NewRun]
) -> dict[K, str]:
    keys = {index: row[column] for index, (_, row) in new.items() if row[column] is not None}
    if column == "unique_digest" and any((new[index][0].unique or {}).get("period") for index in keys):
        now = context.now(connection)
        return {index: digest_at(digest, new[index][0].unique, now) or "" for index, digest in keys.items()}
    return keys


def prepare_keys(context: StoreContext, connection: Connection, new: Iterable[NewRun]) -> dict[str, RunStateConflict]:
    """Lock the changed jobs, and give new and stored digests the same version.

    Returns:
        An error by run ID for each run whose duplicates this code cannot recognize.
    """
    keyed = [run for run in new if has_exclusive_key(run[0])]
    if keyed:
        _lock_jobs(context, connection, [envelope for envelope, _ in keyed])
    scopes: dict[object, dict[object, list[NewRun]]] = {}
    for envelope, row in keyed:
        if row["unique_digest"]:
            groups = scopes.setdefault(get_scope(context, envelope), {})
            groups.setdefault((envelope.job, _key_version(context, envelope)), []).append((envelope, row))
    errors: dict[str, RunStateConflict] = {}
    # The groups of one scope take turns, because each converts the digests that the next one reads.
    for turn in zip_longest(*(groups.values() for groups in scopes.values())):
        errors |= _align_digests(context, connection, [group for group in turn if group])
    return errors


def _key_version(context: StoreContext, envelope: Envelope) -> int:
    job = context.jobs.definitions.get(envelope.job)
    return max(envelope.version, 1 if job is None else job.version)


def _lock_jobs(context: StoreContext, connection: Connection, envelopes: Sequence[Envelope]) -> None:
    context.jobs.load(connection, {envelope.job for envelope in envelopes})
    is_shared: dict[str, bool] = {}
    for envelope in envelopes:
        history = context.jobs.get(envelope.job)
        original, *others = history.names
        if others or (envelope.unique is not None and history.version > 1):
            name, version = history.current
            is_current = envelope.job == name and (
                envelope.unique is None or _key_version(context, envelope) == version
            )
            is_shared[original] = is_current and is_shared.get(original, True)
    for name, shared in sorted(is_shared.items()):
        context.dialect.lock_job(connection, context.namespace, name, shared=shared)


def _align_digests(
    context: StoreContext, connection: Connection, groups: Sequence[Sequence[NewRun]]
) -> dict[str, RunStateConflict]:
    """Align the digests of groups of new runs, each with one job, tenant, and version."""
    now = cache(partial(context.now, connection))
    lookups = [lookup for group in groups for lookup in _recompute_digests(context, group, now)]
    unreadable = _convert_digests(context, connection, _fetch_outdated(context, connection, lookups, now))
    errors: dict[str, RunStateConflict] = {}
    for group in groups:
        if holders := unreadable.get(get_scope(context, group[0][0])):
            errors |= _match_unreadable(context, group, holders)
    return errors


def _recompute_digests(context: StoreContext, new: Sequence[NewRun], now: Callable[[], datetime]) -> list[Lookup]:
    """Give a group this code's digests, and return the ranges of other releases' digests."""
    first = new[0][0]
    job = context.jobs.definitions.get(first.job)
    legacy: list[str] = []  # Before schema 0003, digests included the fields that had their defaults.
    for envelope, row in new:
        config = _complete_rule(context, envelope, envelope.unique or {})
        arguments = envelope.version, envelope.payload, envelope.constructor_args
        _set_hash(row, compute_unique_digest(job, config, *arguments))
        if envelope.version > 1:
            continue
        try:
            complete = payload_digest({**config, "optional": None}, *arguments)
        except InvalidOption:  # Only the upcast supplies a compared field, so there is no legacy digest.
            continue
        if not row["unique_digest"].startswith(complete):
            legacy.append(digest_at(complete, config, now() if config.get("period") else EPOCH) or "")
    prefix = version_prefix(_key_version(context, first))
    others = [(first, "0", prefix), (first, f"{prefix}z", "~")] if prefix else [(first, "v", "~")]
    return [(first, digest, digest) for digest in legacy] + others


def _match_unreadable(
    context: StoreContext, new: Sequence[NewRun], unreadable: Sequence[Row]
) -> dict[str, RunStateConflict]:
    """Give new runs the digests of their unreadable duplicates, and reject the undecidable runs."""
    first = new[0][0]
    by_content = {holder["unique_digest"][_CONTENT]: holder["unique_digest"] for holder in unreadable}
    obstacle = next((holder for holder in unreadable if not _has_comparable_key(context, first, holder)), None)
    errors: dict[str, RunStateConflict] = {}
    for envelope, row in new:
        if digest := by_content.get(row["unique_digest"][_CONTENT]):
            _set_hash(row, digest)
        elif obstacle is not None:
            action = "delete" if obstacle["state"] == RunState.SUCCEEDED else "cancel"
            remedy = f", or release that run's key with `actorjobs runs {action} {obstacle['id']}`"
            errors[row["id"]] = incomparable_error(envelope, obstacle["id"], obstacle["version"], remedy)
    return errors


def _complete_rule(context: StoreContext, run: Run | Envelope, config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Restore what `to_stored_rule` has removed."""
    optional = context.jobs.get(run.job).optional_in(run.version)
    return config if "optional" in config else with_optional_fields(config, optional)


def _has_comparable_key(context: StoreContext, envelope: Envelope, holder: Row) -> bool:
    """Return `True` if this code computes the same key for a succeeded run of a rolled-back version.

    An upcast may still have changed the key's value, so this does not apply where the
    caller can wait for newer code or cancel the run.
    """
    job = context.jobs.definitions.get(envelope.job)
    _, deployed = context.jobs.get(envelope.job).current
    if job is None or deployed > job.version or holder["state"] != RunState.SUCCEEDED:
        return False
    run = row_to_run(holder)
    config = envelope.unique or {}
    payload = run.payload
    with suppress(InvalidOption, PayloadInvalid, TypeError):
        if by := config.get("by"):  # Only the compared fields have to be valid in this version.
            names = (name.partition(".")[0] for name in by)
            payload = {**envelope.payload, **{name: payload[name] for name in names if name in payload}}
        payload = convert_payload(job, payload, job.version)
        digest = compute_unique_digest(job, config, job.version, payload, run.constructor_args)
        return bool(digest[_CONTENT] == holder["unique_digest"][_CONTENT])
    return False


def incomparable_error(envelope: Envelope, run_id: str, version: int, remedy: str = "") -> RunStateConflict:
    """Return the error for a dispatch that may duplicate a run of another version."""
    return WorkerIncompatible(
        f"This dispatch of {envelope.job} has version {envelope.version}, and may duplicate run {run_id}, whose "
        f"version {version} this process cannot read. "
        f"Dispatch from a process that has the newest version of the job{remedy}."
    )


def _set_hash(row: dict[str, Any], digest: str) -> None:
    row["unique_digest"] = digest[:HASH_LENGTH] + row["unique_digest"][HASH_LENGTH:]


def _fetch_outdated(
    context: StoreContext, connection: Connection, lookups: Sequence[Lookup], now: Callable[[], datetime]
) -> list[tuple[Envelope, Row]]:
    """Return the runs whose digests another release computed, and clear the obsolete digests."""
    obsolete: dict[str, Row] = {}
    held: dict[str, Envelope] = {}
    found = fetch_in_ranges(context, connection, "unique_digest", lookups, ("state", "uniqueness_config"))
    for (scope, low, high), rows in zip(lookups, found, strict=True):
        for row in rows:
            digest, _, period = row["unique_digest"].partition(".")
            is_in_period = period and row["unique_digest"] == digest_at(digest, decode(row["uniqueness_config"]), now())
            if row["state"] == RunState.SUCCEEDED and low != high and not is_in_period:
                obsolete[row["id"]] = {"unique_digest": None}
            else:
                held[row["id"]] = scope
    update_runs(connection, obsolete)
    holders = context.fetch_by_id(connection, select(runs), held)
    return [(held[run_id], row) for run_id, row in sorted(holders.items()) if row["unique_digest"]]


def _convert_digests(
    context: StoreContext, connection: Connection, holders: Sequence[tuple[Envelope, Row]]
) -> dict[object, list[Row]]:
    """Recompute the digests of runs, and return those that this code cannot read, by scope."""
    unreadable: dict[object, list[Row]] = {}
    converted: dict[object, tuple[str, Envelope, str]] = {}
    for scope, row in holders:
        job = context.jobs.definitions.get(scope.job)
        version = _key_version(context, scope)
        run = row_to_run(row)
        if run.missing_key or not (run.version <= version if job else max(run.version, 1) == version):
            if run.state not in REOPENABLE:
                unreadable.setdefault(get_scope(context, scope), []).append(row)
        elif run.corruption is None:
            config = _complete_rule(context, run, decode(row["uniqueness_config"]))
            payload = {**config["defaults"], **run.payload} if config.get("defaults") else run.payload
            with suppress(InvalidOption):  # `ContinueAsNew` may have removed a compared field.
                digest = compute_unique_digest(job, config, run.version, payload, run.constructor_args)
                digest = digest[:HASH_LENGTH] + row["unique_digest"][HASH_LENGTH:]
                converted.setdefault((get_scope(context, scope), digest), (run.id, scope, digest))
    if converted:
        _save_digests(context, connection, list(converted.values()))
    return unreadable


def _save_digests(
    context: StoreContext, connection: Connection, converted: Sequence[tuple[str, Envelope, str]]
) -> None:
    # An upcast may merge several keys into one, which only one run can hold.
    taken = fetch_in_ranges(context, connection, "unique_digest", [(scope, key, key) for _, scope, key in converted])
    hashes = {run_id: key[:HASH_LENGTH] for (run_id, _, key), rows in zip(converted, taken, strict=True) if not rows}
    # A claim or a settlement may have changed the rest of a digest.
    locked = [
        row for row in lock_rows(connection, select(runs.c.id, runs.c.unique_digest), hashes) if row["unique_digest"]
    ]
    update_runs(
        connection,
        {row["id"]: {"unique_digest": hashes[row["id"]] + row["unique_digest"][HASH_LENGTH:]} for row in locked},
    )


def find_held_under_aliases(context: StoreContext, connection: Connection, new: Mapping[int, NewRun]) -> set[int]:
    """Return the positions of the runs with a key that is held under another name of their job."""
    renamed = {
        index: run
        for index, run in new.items()
        if has_exclusive_key(run[0]) and len(context.jobs.names(run[0].job)) > 1
    }
    held: set[int] = set()
    for column in get_args(KeyColumn) if renamed else ():
        holders = fetch_holders(context, connection, column, renamed)
        jobs: dict[object, str] = {}
        for index, key in _compute_stored_keys(context, connection, column, renamed).items():
            envelope = new[index][0]
            job = holders[index]["job"] if index in holders else envelope.job
            if jobs.setdefault((get_scope(context, envelope), key), job) != envelope.job:
                held.add(index)
    return held


def is_repeated(context: StoreContext, holder: Row, new: NewRun, load: Callable[[], Mapping[str, Row]]) -> bool:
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
