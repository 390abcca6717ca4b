"""Find the links of a chain that a cancellation reaches, and those that a recovery restores.

A chain has no row of its own. Each link before the last has `is_intermediate`, which tells it
from a run that was passed to `after=`. A canceled link keeps its dependency rows, and records
the later link that the caller named in `canceled_with`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from typing import NamedTuple, TypeVar

from sqlalchemy import Connection, and_, select

from actorjobs._model.run import RunState, parse_batch_id
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.batches import with_ancestors
from actorjobs._store.dependencies.graph import IS_BLOCKED, RootCauses, find_root_causes, is_awaited, select_dependents
from actorjobs._store.dependencies.successors import follow_successors
from actorjobs._store.schema.bulk import fetch_among, fetch_ids, update_all
from actorjobs._store.schema.columns import among, is_found
from actorjobs._store.schema.tables import dependencies, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.new_rows import NewRow
from actorjobs._store.sql.run_types import RunId, RunStatus

L = TypeVar("L", bound=RunId)

MAX_NEIGHBORS = 200
"""The number of runs, in the order of their IDs, among which `find_active_link` searches."""


@dataclass(frozen=True)
class _Link(RunStatus):
    """A link before the last, with a run that waits for it."""

    dependent_id: str
    canceled_with: str | None
    is_shared: bool | None
    has_cancel_request: bool
    has_waiter: bool
    has_other_dependent: bool
    follows_dependency: bool
    """Whether the link's cancellation came from one of its dependencies."""

    @property
    def is_cancelable(self) -> bool:
        return self.is_dead_letter or not self.is_finished

    @property
    def is_canceled(self) -> bool:
        """Whether the link was canceled, or is being canceled."""
        return self.state == RunState.CANCELED or (self.has_cancel_request and not self.is_finished)

    @property
    def ends_chain(self) -> bool:
        return self.is_canceled or self.state == RunState.EXPIRED

    @property
    def is_needed_by_others(self) -> bool:
        return self.is_shared is not None or self.has_waiter or self.has_other_dependent


@dataclass(frozen=True)
class _NextLink(RunStatus):
    is_intermediate: bool | None
    canceled_with: str | None


@dataclass(frozen=True)
class _Neighbor(RunStatus):
    is_intermediate: bool | None
    inserted_at: datetime
    insert_seq: int


@dataclass(frozen=True)
class _Dependent(TypedRow):
    id: str | None
    depth: int


@dataclass(frozen=True)
class _Joined(RunId):
    batch: str | None
    parent: str | None


_edges = dependencies.alias("other_edges")
_others = runs.alias("other_dependents")
_OTHER_DEPENDENTS = (
    select(_edges.c.dependent_id)
    .outerjoin(_others, _others.c.id == _edges.c.dependent_id)  # A batch that has adopted the link has no run.
    .where(_edges.c.depends_on_id == runs.c.id, _edges.c.dependent_id != dependencies.c.dependent_id)
    .where(_others.c.finished_at.is_(None))
    .correlate(runs, dependencies)
)
_SOURCE_EDGE = (
    select(_edges.c.dependent_id)
    .where(_edges.c.dependent_id == runs.c.id, _edges.c.depends_on_id == runs.c.canceled_with)
    .correlate(runs)
)
_LINKS = (
    _Link.select(
        runs,
        dependent_id=dependencies.c.dependent_id,
        has_cancel_request=runs.c.cancel_requested_at.is_not(None),
        has_waiter=is_awaited(runs.c.id),
        has_other_dependent=is_found(_OTHER_DEPENDENTS),
        follows_dependency=is_found(_SOURCE_EDGE),
    )
    .join_from(dependencies, runs, runs.c.id == dependencies.c.depends_on_id)
    .where(runs.c.is_intermediate.is_not(None))
)
_LATER_RUNS = (
    select_dependents(_Dependent, and_(*IS_BLOCKED))
    .where(is_found(select(_others.c.id).where(among(_others.c.id), _others.c.is_intermediate.is_not(None))))
    .order_by("depth")
)
_BLOCKED_IDS = select(dependencies.c.dependent_id.label("id"))
_NEXT_LINKS = (
    _NextLink.select(runs)
    .join_from(dependencies, runs, runs.c.id == dependencies.c.dependent_id)
    .where(runs.c.replayed_as.is_(None))
    .where(
        is_found(
            select(_others.c.id).where(
                _others.c.id == dependencies.c.depends_on_id, _others.c.is_intermediate.is_not(None)
            )
        )
    )
)
_JOINED = (
    _Joined.select(runs).where(runs.c.is_intermediate.is_not(None), runs.c.is_shared.is_(None)).order_by(runs.c.id)
)


class OtherLinks(NamedTuple):
    """The IDs of the runs around a chain link that is about to be canceled, nearest first."""

    earlier: Sequence[str]
    """The unfinished links and dead letters that nothing else needs."""
    shared: Sequence[str]
    """The links at which the search has stopped, because another run or caller needs them."""
    later: Sequence[str]
    """The runs that wait for the link, unless it is the last."""


class CanceledLinks(NamedTuple):
    """The IDs of the links that a recovery restores with a run, in the order of the chain."""

    earlier: Sequence[str] = ()
    later: Sequence[str] = ()


def _fetch_previous(connection: Connection, run_ids: Iterable[str]) -> list[_Link]:
    return _Link.read_all(fetch_among(connection, _LINKS, dependencies.c.dependent_id, run_ids))


def _fetch_next(connection: Connection, run_ids: Iterable[str]) -> list[_NextLink]:
    return _NextLink.read_all(fetch_among(connection, _NEXT_LINKS, dependencies.c.depends_on_id, run_ids))


def _walk(
    fetch: Callable[[Connection, Iterable[str]], list[L]],
    connection: Connection,
    run_ids: Iterable[str],
    *,
    passes: Callable[[L], bool],
) -> list[L]:
    """Return the links on one side of these runs, nearest first, through the first that `passes` rejects."""
    found: dict[str, L] = {}
    frontier: list[str] = list(run_ids)
    while frontier:
        adjacent = fetch(connection, frontier)
        frontier = []
        for link in adjacent:
            if link.id in found:  # Chains can share a link, and corrupt rows can form a cycle.
                continue
            found[link.id] = link
            if passes(link):
                frontier.append(link.id)
    return list(found.values())


def has_previous_link(connection: Connection, run_id: str) -> bool:
    """Return `True` if a run waits for a link of its chain, or did when it finished."""
    return bool(_fetch_previous(connection, [run_id]))


def find_other_links(connection: Connection, run_id: str) -> OtherLinks:
    """Follow a run's chain in both directions."""

    def passes(link: _Link) -> bool:
        if link.is_cancelable:
            return not link.is_needed_by_others
        return not link.has_succeeded  # The links before a canceled or expired link may still be performed.

    links = _walk(_fetch_previous, connection, [run_id], passes=passes)
    cancelable = [link for link in links if link.is_cancelable and link.id != run_id]
    earlier = [link.id for link in cancelable if not link.is_needed_by_others]
    shared = [link.id for link in cancelable if link.is_needed_by_others]
    later = _Dependent.read_all(connection.execute(_LATER_RUNS, {"ids": [run_id]}).mappings())
    return OtherLinks(earlier, shared, list(dict.fromkeys(run.id for run in later if run.id)))


def find_continuing_links(connection: Connection, run_ids: Iterable[str]) -> dict[str, str]:
    """Return the previous link of each of these runs, if it can still be performed."""
    # Only the runs that were blocked have dependency rows, and this lookup is far cheaper than that of the links.
    blocked_ids = fetch_ids(connection, _BLOCKED_IDS, dependencies.c.dependent_id, run_ids)
    links = _fetch_previous(connection, blocked_ids)
    return {link.dependent_id: link.id for link in links if link.is_cancelable and not link.has_cancel_request}


def find_canceled_links(connection: Connection, run_id: str, batch: str | None) -> CanceledLinks:
    """Return the links that were canceled together with a run, or are being canceled.

    Their cancellation came from a later link, from the run's batch, or from an earlier link that
    has not ended the chain after all. `restore_dependents` covers those that came from the run.
    """
    batch_ids = with_ancestors(connection, [parse_batch_id(batch)] if batch else [])
    find_earlier = cache(partial(_find_earlier_ids, connection))

    def is_canceled_with_chain(link: _Link) -> bool:
        source_id = link.canceled_with
        if not link.is_canceled or source_id is None or link.id == run_id or link.follows_dependency:
            return False
        # The source can be any later link, even of another chain that shares this one.
        return source_id == run_id or source_id in batch_ids or link.id in find_earlier(source_id)

    def passes(link: _Link) -> bool:
        # An interrupted recovery has left unfinished links, and continues before them.
        return not link.is_finished or link.follows_dependency or is_canceled_with_chain(link)

    earlier: list[str] = []
    viable_ids: set[str] = set()
    for link in reversed(_walk(_fetch_previous, connection, [run_id], passes=passes)):
        if is_canceled_with_chain(link) or (link.state == RunState.CANCELED and link.canceled_with in viable_ids):
            earlier.append(link.id)
            viable_ids.add(link.id)
        elif link.state not in (RunState.CANCELED, RunState.EXPIRED):
            viable_ids.add(link.id)

    def is_canceled_with_batch(link: _NextLink) -> bool:
        return link.state == RunState.CANCELED and link.canceled_with in batch_ids

    following = _walk(_fetch_next, connection, [run_id], passes=is_canceled_with_batch) if batch_ids else []
    return CanceledLinks(earlier, [link.id for link in following if is_canceled_with_batch(link)])


def find_active_link(connection: Connection, run_id: str) -> str | None:
    """Return the first link after a succeeded link that has not succeeded too.

    A link loses its dependency rows when it is unblocked. But one statement has inserted
    the chain's links, so they have the same time, consecutive numbers, and nearby IDs.
    """
    neighbors = _fetch_neighbors(connection, run_id)
    by_position = {(run.inserted_at, run.insert_seq): run for run in neighbors}
    link = next((run for run in neighbors if run.id == run_id), None)
    while link is not None and link.has_succeeded:
        link = by_position.get((link.inserted_at, link.insert_seq + 1)) if link.is_intermediate else None
    return None if link is None else link.id


def list_nearby_links(context: StoreContext, connection: Connection, run_id: str, distance: int) -> list[str]:
    """Return a run and the links within a distance of it, in order, or none if it is not in a chain.

    See `find_active_link` for the way in which they are found. A replay takes the place of its original.
    """
    neighbors = [*_fetch_neighbors(connection, run_id), *_fetch_neighbors(connection, run_id, before=True)]
    if not neighbors or neighbors[0].id != run_id:
        return []
    first = last = neighbors[0].insert_seq
    together = [run for run in neighbors if run.inserted_at == neighbors[0].inserted_at]
    nearby = [run for run in together if abs(run.insert_seq - first) <= distance]
    successors = follow_successors(context, connection, [run.id for run in nearby])
    by_number = {run.insert_seq: successors[run.id] for run in nearby if run.id in successors}
    while first in by_number and first - 1 in by_number and by_number[first - 1].is_intermediate:
        first -= 1
    while last in by_number and last + 1 in by_number and by_number[last].is_intermediate:
        last += 1
    return [by_number[number].id for number in range(first, last + 1)] if first < last else []


def _fetch_neighbors(connection: Connection, run_id: str, *, before: bool = False) -> Sequence[_Neighbor]:
    """Return a run and the runs with the next IDs, or else those before it, nearest first."""
    query = _Neighbor.select(runs).limit(MAX_NEIGHBORS)
    if before:
        query = query.where(runs.c.id < run_id).order_by(runs.c.id.desc())
    else:
        query = query.where(runs.c.id >= run_id).order_by(runs.c.id)
    return _Neighbor.read_all(connection.execute(query).mappings())


def find_remaining_causes(connection: Connection, run_ids: Collection[str]) -> RootCauses:
    """Return the runs and batches to retry, because the chains of these recovered runs are still canceled."""
    return find_root_causes(
        connection, _find_ended_before(connection, run_ids) | _find_canceled_ends(connection, run_ids)
    )


def _find_ended_before(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the nearest link before each run that has expired, was canceled, or is being canceled."""
    links = _walk(_fetch_previous, connection, run_ids, passes=lambda link: not (link.is_finished or link.ends_chain))
    return {link.id for link in links if link.ends_chain}


def _find_canceled_ends(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the canceled last links that come after these runs."""
    links = _walk(_fetch_next, connection, run_ids, passes=lambda link: bool(link.is_intermediate))
    return {link.id for link in links if link.state == RunState.CANCELED and not link.is_intermediate}


def _find_earlier_ids(connection: Connection, run_id: str) -> set[str]:
    """Return the links before a run, back to the last one that has succeeded."""
    links = _walk(_fetch_previous, connection, [run_id], passes=lambda link: not link.has_succeeded)
    return {link.id for link in links if not link.has_succeeded}


def protect_joined_links(connection: Connection, joins: Iterable[tuple[str, NewRow]], *, waits: bool = True) -> None:
    """Keep their chains from canceling the links that have absorbed these dispatches, given with the links' IDs.

    A dispatch that is itself an earlier link needs no protection, because its next link
    depends on the run. Unless `waits` is set, a link that is locked stays unprotected.
    """
    wanted = [(run_id, row) for run_id, row in joins if not row["is_intermediate"]]
    if not wanted:
        return
    query = _JOINED.with_for_update(skip_locked=not waits)
    rows = fetch_among(connection, query, runs.c.id, {run_id for run_id, _ in wanted})
    links = {link.id: link for link in _Joined.read_all(rows)}
    shared_ids = {run_id for run_id, row in wanted if run_id in links and not _has_same_owner(links[run_id], row)}
    # A false `is_shared` protects a link only from its chain, so its batch or its parent can still cancel it.
    update_all(connection, shared_ids, is_shared=False)
    # The common batch or parent has dispatched these runs in their own right.
    update_all(connection, links.keys() - shared_ids, is_intermediate=None)


def _has_same_owner(link: _Joined, new: NewRow) -> bool:
    if link.batch is not None or new["batch"] is not None:
        return link.batch == new["batch"]
    return link.parent is not None and link.parent == new["parent"]
