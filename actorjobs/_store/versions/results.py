"""Track the version of each result, so that a chain upcasts a value exactly once."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import orjson
from sqlalchemy import Connection, select, update

from actorjobs._jobs.versions.links import LinkInput
from actorjobs._model.claims import Settlement
from actorjobs._model.run import RAW_VERSION, Accepted, Envelope, RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import fetch_among, update_rows, update_runs
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import dependencies, runs
from actorjobs._store.sql.rows import Row
from actorjobs.errors import PayloadInvalid


class ResultVersionHook:
    """The `SettleHook` that records which version returned the result of an upcast run."""

    def __init__(self, context: StoreContext) -> None:
        self._jobs = context.jobs.definitions

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return [
            settlement
            for settlement in settlements
            if settlement.result is not None
            and (job := self._jobs.get(settlement.claim.job))
            and job.version != settlement.claim.version
        ]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        claims = (settlement.claim for settlement in settled)
        changes = (
            (
                {"id": claim.run_id, "attempt": claim.attempt, "state": RunState.SUCCEEDED.value},
                {"result_version": self._jobs[claim.job].version},
            )
            for claim in claims
        )
        update_rows(connection, runs, changes)
        return ()


def find_source_versions(
    connection: Connection, accepted: Sequence[tuple[Envelope, Accepted]]
) -> dict[str, int | None]:
    """Return the version of the previous job that each new link expects, by run ID."""
    dispatched = {envelope.id: envelope.version for envelope, _ in accepted}
    versions: dict[str, int | None] = {}
    replayed: dict[str, str] = {}
    for envelope, result in accepted:
        source = next((after.id for after in envelope.after if after.input_fields is not None), None)
        if source in dispatched:
            versions[result.run_id] = dispatched[source]
        elif source is not None and envelope.replay_of is not None:
            replayed[result.run_id] = envelope.replay_of
    query = select(dependencies).where(dependencies.c.input_fields.is_not(None))
    rows = fetch_among(connection, query, dependencies.c.dependent_id, replayed.values())
    expected = {row["dependent_id"]: row["source_version"] for row in rows}
    return versions | {run_id: expected.get(old_id) for run_id, old_id in replayed.items()}


def complete_link(context: StoreContext, row: Row) -> tuple[str, int] | None:
    """Return a link's complete payload and its version, or `None` if that takes newer code.

    The histories of both jobs must be loaded.

    Raises:
        PayloadInvalid: The payload cannot be converted to a single version.
    """
    link = LinkInput(row["payload"], row["version"], _list_input_fields(context, row), row["result"])
    job = context.jobs.definitions.get(row["job"])
    returned = row["result_version"] or row["upstream_version"]
    expected = row["source_version"] or row["upstream_version"]
    if expected in (returned, RAW_VERSION) or link.result is None:
        if job is None or job.version <= link.version:
            return link.merge()
        if context.jobs.get(row["upstream_job"]).version <= returned and link.is_ambiguous(job):
            raise PayloadInvalid("that job has kept its version, so its result may or may not need this job's upcast")
        return link.merge_by_shape(job)
    history = context.jobs.get(row["job"])
    source = context.jobs.get(row["upstream_job"])
    newest = max(_find_deployed_version(context, row, max(returned, expected)), link.version)
    if newest == (link.version if returned > expected else 1):
        return link.merge()  # Only the previous job has changed.
    if job is None or job.version < newest:
        return None
    if source.version == max(returned, expected):
        if returned > expected and history.release <= source.release:
            return link.merge_newer(job)
        if returned == expected - 1 and link.version >= history.version and history.release <= source.release:
            return link.merge_older(job, newest - 1) if history.release == source.release else link.merge()
    raise PayloadInvalid(f"the chain was dispatched for version {expected} of that job, but version {returned} ran")


def _list_input_fields(context: StoreContext, row: Row) -> Sequence[str] | str:
    """Return a link's `input_fields`, with any that its version has gained since the dispatch."""
    fields: list[str] | str = orjson.loads(row["input_fields"])
    if isinstance(fields, str) or not fields or not (row["result"] or "").startswith("{"):
        return fields
    unused = [name for name in orjson.loads(row["result"]) if name not in fields]
    if not unused:
        return fields
    accepted = set(context.jobs.get(row["job"]).optional_in(row["version"]))
    job = context.jobs.definitions.get(row["job"])
    if job is not None and job.version == row["version"]:
        accepted.update(job.payload.fields or ())
    return [*fields, *(name for name in unused if name in accepted)]


def _find_deployed_version(context: StoreContext, row: Row, source_version: int) -> int:
    """Return the version of a link's job that is deployed with this version of the previous job.

    It is the newest version, unless that was rolled back.
    """
    history = context.jobs.get(row["job"])
    job = context.jobs.definitions.get(row["job"])
    if job is None or job.version >= history.version or job.version != history.current[1]:
        return history.version
    # An old worker that restarts during a deploy also sets `current`, so that alone proves no rollback.
    if source := context.jobs.definitions.get(row["upstream_job"]):
        is_rolled_back = source.version == source_version
    else:
        is_rolled_back = history.release != context.jobs.get(row["upstream_job"]).release
    return job.version if is_rolled_back else history.version


def set_link_versions(connection: Connection, versions: Mapping[str, int]) -> None:
    """Change the versions of links' payloads, but not the versions that the next links expect."""
    if versions:
        stored = select(runs.c.version).where(runs.c.id == dependencies.c.depends_on_id).scalar_subquery()
        follows = among(dependencies.c.depends_on_id, versions), dependencies.c.source_version.is_(None)
        connection.execute(update(dependencies).where(*follows).values(source_version=stored))
        update_runs(connection, {run_id: {"version": version} for run_id, version in versions.items()})
