"""Track the version of each result, so that a chain link never mixes two versions."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sqlalchemy import Connection, select

from actorjobs._model.claims import Settlement
from actorjobs._model.run import RAW_VERSION, Accepted, Envelope, RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import fetch_among, update_rows
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import dependencies, runs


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


def is_other_version(link: Values, returned: int) -> bool:
    """Return `True` if a link was dispatched for another version of the previous job."""
    expected = link["source_version"] or link["upstream_version"]
    return expected not in (returned, RAW_VERSION)
