"""Track the version of each result, so that a chain upcasts a value exactly once."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import orjson
from sqlalchemy import Connection, bindparam, select, update

from actorjobs._jobs.versions.links import LinkInput
from actorjobs._model.claims import Settlement
from actorjobs._model.run import RAW_VERSION, Accepted, Envelope, RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.tables import dependencies, runs
from actorjobs._store.sql.rows import Row
from actorjobs.errors import PayloadInvalid

_SET_RESULT_VERSION = (
    update(runs)
    .where(runs.c.id == bindparam("of_run"), runs.c.attempt == bindparam("of_attempt"))
    .where(runs.c.state == RunState.SUCCEEDED.value)
    .values(result_version=bindparam("performed"))
)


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
        rows = [
            {"of_run": claim.run_id, "of_attempt": claim.attempt, "performed": self._jobs[claim.job].version}
            for claim in claims
        ]
        connection.execute(_SET_RESULT_VERSION, rows)
        return ()


def find_source_versions(
    connection: Connection, accepted: Sequence[tuple[Envelope, Accepted]]
) -> dict[str, int | None]:
    """Return the version of the previous job that each new link expects, by run ID."""
    dispatched = {envelope.id: envelope.version for envelope, _ in accepted}
    versions: dict[str, int | None] = {}
    for envelope, result in accepted:
        source = next((after.id for after in envelope.after if after.input_fields is not None), None)
        if source in dispatched:
            versions[result.run_id] = dispatched[source]
        elif source is not None and envelope.replay_of is not None:
            is_original = dependencies.c.dependent_id == envelope.replay_of, dependencies.c.input_fields.is_not(None)
            versions[result.run_id] = connection.scalar(select(dependencies.c.source_version).where(*is_original))
    return versions


def complete_link(context: StoreContext, connection: Connection, row: Row) -> tuple[str, int] | None:
    """Return a link's complete payload and its version, or `None` if that takes newer code.

    Raises:
        PayloadInvalid: The payload cannot be converted to a single version.
    """
    link = LinkInput(row["payload"], row["version"], _list_input_fields(context, connection, row), row["result"])
    job = context.jobs.definitions.get(row["job"])
    returned = row["result_version"] or row["upstream_version"]
    expected = row["source_version"] or row["upstream_version"]
    if expected in (returned, RAW_VERSION) or link.result is None:
        if job is None or job.version <= link.version:
            return link.merge()
        if context.jobs.get(row["upstream_job"]).version <= returned and link.is_ambiguous(job):
            raise PayloadInvalid("that job has kept its version, so its result may or may not need this job's upcast")
        return link.merge_by_shape(job)
    context.jobs.load(connection, [row["job"], row["upstream_job"]])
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


def _list_input_fields(context: StoreContext, connection: Connection, row: Row) -> Sequence[str] | str:
    """Return a link's `input_fields`, with any that its version has gained since the dispatch."""
    fields: list[str] | str = orjson.loads(row["input_fields"])
    if isinstance(fields, str) or not fields or not (row["result"] or "").startswith("{"):
        return fields
    unused = [name for name in orjson.loads(row["result"]) if name not in fields]
    if not unused:
        return fields
    context.jobs.load(connection, [row["job"]])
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


def set_link_version(connection: Connection, run_id: str, version: int) -> None:
    """Change the version of a link's payload, but not the version that the next link expects."""
    stored = connection.scalar(select(runs.c.version).where(runs.c.id == run_id))
    follows = dependencies.c.depends_on_id == run_id, dependencies.c.source_version.is_(None)
    connection.execute(update(dependencies).where(*follows).values(source_version=stored))
    connection.execute(update(runs).where(runs.c.id == run_id).values(version=version))
