"""Query the dependencies and the chains of runs. `transitions/unblock.py` changes them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, func, select

from actorjobs._store.context import Repository, reads
from actorjobs._store.dependencies.blockages import Blockage, find_blockages
from actorjobs._store.dependencies.graph import (
    IS_DECLARED,
    WITH_UPSTREAM,
    RootCauses,
    find_current_link,
    find_failed_dependencies,
    upstream_runs,
)
from actorjobs._store.dependencies.links import (
    CanceledLinks,
    OtherLinks,
    find_active_link,
    find_canceled_links,
    find_continuing_links,
    find_other_links,
    find_remaining_causes,
    has_previous_link,
    list_nearby_links,
)
from actorjobs._store.dependencies.successors import follow_successors
from actorjobs._store.dependencies.unmet import BLOCKED_IDS, fetch_unmet
from actorjobs._store.reports import Dependency
from actorjobs._store.schema.tables import batches, dependencies

_DEPENDENCIES = (
    select(
        dependencies.c.dependent_id.label("run_id"),
        dependencies.c.depends_on_id,
        batches.c.id.is_not(None).label("is_batch"),
        func.coalesce(batches.c.name, upstream_runs.c.job).label("name"),
        func.coalesce(batches.c.state, upstream_runs.c.state).label("state"),
    )
    .select_from(WITH_UPSTREAM)
    .where(IS_DECLARED)
    .order_by(dependencies.c.dependent_id, dependencies.c.depends_on_id)
)


class GraphStore(Repository):
    """The repository behind `store.graph`."""

    @reads
    def list_for_runs(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Dependency]:
        """Return the dependencies of these runs."""
        query = _DEPENDENCIES.where(dependencies.c.dependent_id.in_(run_ids))
        return [Dependency(**row) for row in connection.execute(query).mappings()]

    @reads
    def list_dependents(self, connection: Connection, depends_on_id: str) -> Sequence[str]:
        """Return the IDs of the runs that are blocked by a run or batch."""
        return connection.execute(BLOCKED_IDS.where(dependencies.c.depends_on_id == depends_on_id)).scalars().all()

    @reads
    def find_failed(self, connection: Connection, run_ids: Sequence[str]) -> Mapping[str, str]:
        """Map each run that is blocked by a failure to the failed run or batch."""
        return find_failed_dependencies(connection, run_ids)

    @reads
    def find_current(self, connection: Connection, run_id: str) -> str:
        """Return the ID of the run that is doing this run's work, or the work before it.

        A failed run leads to its successor, and a blocked run to its chain's current link.
        """
        holder = follow_successors(self._context, connection, [run_id]).get(run_id)
        return find_current_link(connection, run_id if holder is None else holder.id)

    @reads
    def has_previous_link(self, connection: Connection, run_id: str) -> bool:
        """Return `True` if a run waits for a link of its chain, or did when it finished."""
        return has_previous_link(connection, run_id)

    @reads
    def find_other_links(self, connection: Connection, run_id: str) -> OtherLinks:
        """Return the links that a cancellation of this run reaches or spares."""
        return find_other_links(connection, run_id)

    @reads
    def find_continuing_links(self, connection: Connection, run_ids: Sequence[str]) -> Mapping[str, str]:
        """Return the previous link of each of these runs, if it can still be performed."""
        return find_continuing_links(connection, run_ids)

    @reads
    def find_canceled_links(self, connection: Connection, run_id: str, batch: str | None) -> CanceledLinks:
        """Return the links that a recovery of this run restores."""
        return find_canceled_links(connection, run_id, batch)

    @reads
    def find_active_link(self, connection: Connection, run_id: str) -> str | None:
        """Return the ID of the link that a chain has reached after this succeeded link, unless the chain has ended."""
        link_id = find_active_link(connection, run_id)
        link = None if link_id is None else follow_successors(self._context, connection, [link_id]).get(link_id)
        return link.id if link is not None and (link.is_dead_letter or not link.is_finished) else None

    @reads
    def list_nearby_links(self, connection: Connection, run_id: str, distance: int) -> Sequence[str]:
        """Return a run and the links within a distance of it, in order, or none if it is not in a chain."""
        return list_nearby_links(self._context, connection, run_id, distance)

    @reads
    def find_remaining_causes(self, connection: Connection, run_ids: Sequence[str]) -> RootCauses:
        """Return the runs and batches to retry, because the chains of these recovered runs are still canceled."""
        return find_remaining_causes(connection, run_ids)

    @reads
    def find_lost(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[tuple[str, str, str]]:
        """Return each dependency that cancels one of these runs, as the run's ID, its own ID, and its outcome."""
        rows = fetch_unmet(connection, run_ids)
        return [
            (unmet.dependent_id, unmet.depends_on_id, unmet.final_outcome)
            for unmet in rows
            if unmet.final_outcome is not None and unmet.successor_id is None
        ]

    @reads
    def list_blockages(self, connection: Connection, max_causes: int, max_runs: int) -> Sequence[Blockage]:
        """Count the runs that dead letters block, by error group."""
        return find_blockages(connection, self._context.namespace, max_causes, max_runs)
