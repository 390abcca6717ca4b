"""Track the version of each result, so that a chain link never mixes two versions."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from sqlalchemy import Connection

from actorjobs._model.claims import Settlement
from actorjobs._model.run import RAW_VERSION, Accepted, Envelope, RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import Change, fetch_among, update_rows
from actorjobs._store.schema.tables import dependencies, runs
from actorjobs._store.schema.typed_row import TypedRow


@dataclass(frozen=True)
class LinkVersions(TypedRow):
    """The versions of the job that precedes a chain link. The last two are `None` if its run was deleted."""

    source_version: int | None
    upstream_version: int | None
    result_version: int | None

    @property
    def returned_version(self) -> int | None:
        """The version that returned the result of the previous run."""
        return self.result_version or self.upstream_version

    def expects(self, version: int | None) -> bool:
        """Return `True` if the link was dispatched for this version of the previous job."""
        expected = self.source_version or self.upstream_version
        return expected in (version, RAW_VERSION)


@dataclass(frozen=True)
class _StoredLink(TypedRow):
    dependent_id: str
    source_version: int | None


_LINKS = _StoredLink.select(dependencies).where(dependencies.c.input_fields.is_not(None))


class ResultVersionHook:
    """The `SettleHook` that records which version returned the result of an upcast run."""

    def __init__(self, context: StoreContext) -> None:
        self._jobs = context.jobs.definitions

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        selected: list[Settlement] = []
        for settlement in settlements:
            if settlement.result is not None:
                job = self._jobs.get(settlement.claim.job)
                if job is not None and job.version != settlement.claim.version:
                    selected.append(settlement)
        return selected

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        changes: list[Change] = []
        for settlement in settled:
            claim = settlement.claim
            succeeded = {"id": claim.run_id, "attempt": claim.attempt, "state": RunState.SUCCEEDED.value}
            changes.append((succeeded, {"result_version": self._jobs[claim.job].version}))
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
    rows = fetch_among(connection, _LINKS, dependencies.c.dependent_id, replayed.values())
    expected = {link.dependent_id: link.source_version for link in _StoredLink.read_all(rows)}
    for run_id, old_id in replayed.items():
        versions[run_id] = expected.get(old_id)
    return versions
