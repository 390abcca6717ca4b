"""Follow a run to the link that determines its chain's state, and explain a wait from there."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TypeAlias

from actorjobs._admin.diagnostics.explain import Explanation, explain, load_details
from actorjobs._engine.services import Services
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BLOCKED_UNTIL, Run, RunState
from actorjobs._store.store import Store

MayFollow: TypeAlias = Callable[[Run, Run], Awaitable[bool]]
"""A check that the caller may be led from the first run to the second."""


async def find_current(store: Store, run: Run, may_follow: MayFollow) -> Run:
    """Return the first link of a run's chain that has not succeeded, or else the last. See `Runs.current`."""
    run = await follow_successors(store, run, may_follow)
    seen = {run.id}
    while run.available_at >= BLOCKED_UNTIL:  # A run keeps this value if it ends while blocked.
        link = await _find_earlier_link(store, run, may_follow)
        if link is None or link.id in seen:
            break
        seen.add(link.id)
        link = await follow_successors(store, link, may_follow)
        if link.state is RunState.SUCCEEDED:
            # The link succeeded after the search had found it. Returning it would report an
            # unfinished chain as succeeded, so search again from the run's new state.
            run = await _fetch(store, run.id) or run
        elif run.state in TERMINAL and not is_stopped(link):
            break
        else:
            run = link
    return run


def is_stopped(link: Run) -> bool:
    """Return `False` for a link that outlives its canceled dependents, and so cannot represent them."""
    return link.state in (RunState.CANCELED, RunState.EXPIRED) or link.cancel_requested_at is not None


async def _find_earlier_link(store: Store, run: Run, may_follow: MayFollow) -> Run | None:
    """Return the dead letter that blocks a run, or else the earliest run that it alone waits for."""
    failed_id = (await store.graph.find_failed([run.id])).get(run.id) if run.is_blocked else None
    link = None if failed_id is None else await _fetch(store, failed_id)
    if link is None:  # Nothing has failed, or a batch has.
        link = await _fetch(store, await store.graph.find_current(run.id))
    return link if link is not None and await may_follow(run, link) else None


async def follow_successors(store: Store, run: Run, may_follow: MayFollow) -> Run:
    """Return the last run that does the work of a failed run, or the run itself."""
    seen = {run.id}  # Corrupt rows can form a cycle.
    while run.state is not RunState.SUCCEEDED and run.replayed_as and run.replayed_as not in seen:
        seen.add(run.replayed_as)
        successor = await _fetch(store, run.replayed_as)
        if successor is None or not await may_follow(run, successor):
            break
        run = successor
    return run


async def _fetch(store: Store, run_id: str) -> Run | None:
    [run] = await store.runs.get_each([run_id])
    return run if isinstance(run, Run) else None


async def find_cause(services: Services, run: Run, only: Callable[[Run], bool] | None) -> Run | None:
    """Return the run at which a blocked run's wait begins, if `only` and the guard allow naming it."""

    async def may_follow(_: Run, other: Run) -> bool:
        return (only is None or only(other)) and await services.guard.may_discover(other)

    if not run.is_blocked:
        return None
    cause = await find_current(services.store, run, may_follow)
    return None if cause.id == run.id else cause


def describe_cause(cause: Explanation) -> list[str]:
    """Return the sentences that a cause adds to the explanation of the run that it blocks."""
    run = cause.run
    return [f"The wait begins at run {run.id} ({run.job}).", *(f"{run.job}: {reason}" for reason in cause.reasons)]


async def explain_with_cause(services: Services, run: Run, only: Callable[[Run], bool] | None) -> Explanation:
    """Explain a run and, if it is blocked, its cause. Nothing is redacted."""
    explanation = explain(run, await load_details(services, run, only))
    cause = await find_cause(services, run, only)
    if cause is None:
        return explanation
    reasons = describe_cause(explain(cause, await load_details(services, cause, only)))
    return replace(explanation, reasons=(*explanation.reasons, *reasons))
