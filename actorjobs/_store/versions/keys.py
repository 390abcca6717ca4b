"""Find the holders of idempotency and unique keys that another release has dispatched.

The unique indexes separate a job's names and, through the digest, its versions. A job
with several of them therefore has a lock. Dispatches with its current name and version
share the lock, because the indexes settle their races. Any other dispatch holds it alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, String, bindparam, func, select, update

from actorjobs._codec import decode
from actorjobs._jobs.options.unique import HASH_LENGTH, payload_digest, version_prefix, with_optional_fields
from actorjobs._jobs.versions.payloads import compute_unique_digest, convert_payload, has_same_arguments
from actorjobs._model.lifecycle import REOPENABLE
from actorjobs._model.run import Envelope, Run, RunState, has_exclusive_key
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.columns import EPOCH, among
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.new_rows import NewRun, digest_at, has_same_body_format, is_same_payload
from actorjobs._store.sql.rows import Row, row_to_run
from actorjobs.errors import InvalidOption, PayloadInvalid, RunStateConflict, WorkerIncompatible

PAGE_SIZE: Final = 2000
_CONTENT: Final = slice(len(version_prefix(2)), HASH_LENGTH)
"""The part of a digest that is the same in versions that compare the same values."""
_SET_HASH = (
    update(runs)
    .where(runs.c.id == bindparam("of_run"))
    .values(unique_digest=bindparam("hash", type_=String).concat(func.substr(runs.c.unique_digest, HASH_LENGTH + 1)))
)


def same_job_and_tenant(context: StoreContext, envelope: Envelope) -> tuple[ColumnElement[bool], ...]:
    """Return the SQL conditions for runs with the envelope's job and tenant."""
    return (
        runs.c.namespace == context.namespace,
        runs.c.tenant == (envelope.tenant or ""),
        runs.c.job.in_(context.jobs.names(envelope.job)),
    )


def prepare_keys(context: StoreContext, connection: Connection, new: Iterable[NewRun]) -> dict[str, RunStateConflict]:
    """Lock the changed jobs, and give new and stored digests the same version.

    Returns:
        An error by run ID for each run whose duplicates this code cannot recognize.
    """
    keyed = [run for run in new if has_exclusive_key(run[0])]
    if keyed:
        _lock_jobs(context, connection, [envelope for envelope, _ in keyed])
    groups: dict[object, list[NewRun]] = {}
    for envelope, row in keyed:
        if row["unique_digest"]:
            groups.setdefault((envelope.job, envelope.tenant, _key_version(context, envelope)), []).append(
                (envelope, row)
            )
    errors: dict[str, RunStateConflict] = {}
    for group in groups.values():
        errors |= _align_digests(context, connection, group)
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


def _align_digests(context: StoreContext, connection: Connection, new: Sequence[NewRun]) -> dict[str, RunStateConflict]:
    """Align the digests of new runs with one job, tenant, and version."""
    first = new[0][0]
    job = context.jobs.definitions.get(first.job)
    legacy: list[str] = []  # Before schema 0003, digests included the fields that had their defaults.
    for envelope, row in new:
        config = _complete_rule(context, envelope, envelope.unique or {})
        arguments = envelope.version, envelope.payload, envelope.constructor_args
        _set_hash(row, compute_unique_digest(job, config, *arguments))
        if envelope.version > 1:
            continue
        complete = payload_digest({**config, "optional": None}, *arguments)
        if not row["unique_digest"].startswith(complete):
            legacy.append(digest_at(complete, config, context.now(connection) if config.get("period") else EPOCH) or "")
    holders = _fetch_holders(context, connection, first, "unique_digest", legacy)
    holders += _fetch_other_versions(context, connection, first)
    unreadable = _convert_digests(context, connection, first, holders) if holders else []
    by_content = {holder["unique_digest"][_CONTENT]: holder["unique_digest"] for holder in unreadable}
    obstacle = next((holder for holder in unreadable if not _has_comparable_key(context, first, holder)), None)
    errors: dict[str, RunStateConflict] = {}
    for envelope, row in new if unreadable else ():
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


def _fetch_holders(
    context: StoreContext, connection: Connection, scope: Envelope, column: str, values: Sequence[str]
) -> list[Row]:
    pages = (values[start : start + PAGE_SIZE] for start in range(0, len(values), PAGE_SIZE))
    queries = (select(runs).where(*same_job_and_tenant(context, scope), among(runs.c[column], page)) for page in pages)
    return [row for query in queries for row in context.fetch_all(connection, query)]


def _fetch_other_versions(context: StoreContext, connection: Connection, scope: Envelope) -> list[Row]:
    """Return the runs whose digests have another version, and clear the obsolete digests."""
    prefix = version_prefix(_key_version(context, scope))
    digest = runs.c.unique_digest
    ranges = (digest < prefix, digest > f"{prefix}z") if prefix else (digest > "v",)
    query = select(runs.c.id, runs.c.state, digest, runs.c.uniqueness_config).where(
        *same_job_and_tenant(context, scope)
    )
    rows = [row for is_other in ranges for row in connection.execute(query.where(is_other))]
    if not rows:
        return []
    now = context.now(connection)
    obsolete: list[dict[str, str]] = []
    held: list[str] = []
    for run_id, state, stored, config in sorted(rows):
        is_in_period = "." in stored and stored == digest_at(stored.partition(".")[0], decode(config), now)
        if state == RunState.SUCCEEDED and not is_in_period:
            obsolete.append({"of_run": run_id})
        else:
            held.append(run_id)
    if obsolete:
        connection.execute(update(runs).where(runs.c.id == bindparam("of_run")).values(unique_digest=None), obsolete)
    return [row for row in _fetch_holders(context, connection, scope, "id", held) if row["unique_digest"]]


def _convert_digests(
    context: StoreContext, connection: Connection, scope: Envelope, holders: Sequence[Row]
) -> list[Row]:
    """Recompute the digests of runs, and return the holders that this code cannot read."""
    job = context.jobs.definitions.get(scope.job)
    version = _key_version(context, scope)
    unreadable: list[Row] = []
    run_ids: dict[str, str] = {}
    for row in holders:
        run = row_to_run(row)
        if run.missing_key or not (run.version <= version if job else max(run.version, 1) == version):
            if run.state not in REOPENABLE:
                unreadable.append(row)
        elif run.corruption is None:
            config = _complete_rule(context, run, decode(row["uniqueness_config"]))
            payload = {**config["defaults"], **run.payload} if config.get("defaults") else run.payload
            with suppress(InvalidOption):  # `ContinueAsNew` may have removed a compared field.
                digest = compute_unique_digest(job, config, run.version, payload, run.constructor_args)
                run_ids.setdefault(digest[:HASH_LENGTH] + row["unique_digest"][HASH_LENGTH:], run.id)
    # An upcast may merge several keys into one, which only one run can hold.
    for row in _fetch_holders(context, connection, scope, "unique_digest", list(run_ids)):
        run_ids.pop(row["unique_digest"], None)
    if run_ids:
        changes = [{"of_run": run_id, "hash": digest[:HASH_LENGTH]} for digest, run_id in run_ids.items()]
        connection.execute(_SET_HASH, changes)
    return unreadable


def find_held_under_aliases(context: StoreContext, connection: Connection, new: Mapping[int, NewRun]) -> set[int]:
    """Return the positions of the runs with a key that is held under another name of their job."""
    groups: dict[object, list[int]] = {}
    for index, (envelope, _) in new.items():
        if has_exclusive_key(envelope) and len(names := context.jobs.names(envelope.job)) > 1:
            groups.setdefault((min(names), envelope.tenant), []).append(index)
    held: set[int] = set()
    now = context.now(connection) if groups else EPOCH
    for indices, column in product(groups.values(), ("idempotency_key", "unique_digest")):
        keys = {index: new[index][1][column] for index in indices if new[index][1][column]}
        if column == "unique_digest":
            keys = {index: digest_at(digest, new[index][0].unique, now) or "" for index, digest in keys.items()}
        rows = _fetch_holders(context, connection, new[indices[0]][0], column, list(keys.values()))
        jobs = {row[column]: row["job"] for row in rows}
        held.update(
            index for index, key in keys.items() if jobs.setdefault(key, new[index][0].job) != new[index][0].job
        )
    return held


def is_repeated(context: StoreContext, connection: Connection, holder: Row, new: NewRun) -> bool:
    """Return `True` if a dispatch has the arguments of the run that holds its key."""
    envelope, row = new
    fingerprints = holder["fingerprint"] or "", row["fingerprint"]
    is_same = is_same_payload(*fingerprints)
    has_same_version = (holder["first_version"] or holder["version"]) == envelope.version
    if is_same and has_same_version:
        return True
    if has_same_body_format(*fingerprints) and (is_same or has_same_version):
        return is_same  # Published jobs are compared by what was sent.
    stored = context.fetch_one(connection, context.dialect.read_latest(select(runs).where(runs.c.id == holder["id"])))
    if stored is not None and stored["generation"] > 1:
        stored = {**stored, "payload": stored["first_payload"], "version": stored["first_version"]}
    if stored is None or stored["payload"] is None:
        return is_same
    verdict = has_same_arguments(context.jobs.definitions.get(envelope.job), row_to_run(stored), envelope)
    return is_same if verdict is None else verdict
