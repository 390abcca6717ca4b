"""The pages about batches: all of them, and one as a flow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BatchInfo, BatchState, Run, RunState
from actorjobs._store.workflows.batches import callback_batch_id
from actorjobs.errors import InvalidOption, RunNotFound
from actorjobs.web._actions import require_action
from actorjobs.web._http import first
from actorjobs.web._pages.run_table import build_rows
from actorjobs.web._render import charts
from actorjobs.web._render.formatting import count
from actorjobs.web._request import RequestContext

MOST_CELLS: Final = 600
MOST_JOBS: Final = 4
MOST_BEFORE: Final = 2
MOST_INNER: Final = 100
MOST_ILL: Final = 20
ILL: Final = (RunState.DEAD_LETTERED, RunState.CANCELED, RunState.EXPIRED)
SHOWN_AS: Final[Mapping[str, str]] = {BatchState.OPEN: "queued", BatchState.FAILED: "dead_lettered"}
WHEN: Final = {"then": "when all have succeeded", "catch": "at the first failure", "finally": "when all are over"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A box of the flow: one run, one that is still to come (without an id), the members that share a job, or a batch
    inside this one."""

    job: str
    state: str = "queued"
    run_id: str | None = None
    batch_id: str | None = None
    note: str = ""
    number: int = 1
    cells: Any = None


async def batches(ctx: RequestContext) -> Response:
    """`/batches`"""
    return await ctx.render.page("batches.html", batches=await ctx.data.batches())


async def batch(ctx: RequestContext) -> Response:
    """`/batches/{id}`"""
    found = await ctx.runtime.batches.get(ctx.request.path_params["id"])
    flow = await ctx.runtime.store.batches.flow(found.id, MOST_CELLS)
    runs, now = ctx.runtime.runs, await ctx.data.now()
    counts = Counter({str(state): number for state, number in (await runs.count_by_state(batch=found.id)).items()})
    ill = [
        run for state in ILL if counts[state] for run in await runs.list(batch=found.id, state=state, limit=MOST_ILL)
    ]
    inner = await ctx.runtime.store.batches.list_children(found.id, MOST_INNER)
    members = _members(flow.runs, sum(counts.values()) if inner else found.total) + _inner(inner)
    stages = [[node] for node in await _before(ctx, found, flow.runs)]
    stages += [members] if members else []
    after = await _after(ctx, found.id, flow.callbacks)
    stages += [after] if after else []
    lately = now - (found.sealed_at or found.created_at)
    done = found.done + found.failed
    rest = lately.total_seconds() / done * (found.total - done) if done and found.ended_at is None else None
    return await ctx.render.page(
        "batch.html",
        batch=found,
        around=await _around(ctx, found),
        stages=[(stage, charts.fan(len(stage)) if len(stage) > 1 else "") for stage in stages],
        counts=counts,
        waiting=found.total - done - counts[RunState.RUNNING],
        rest=rest,
        ill=await build_rows(ctx, ill),
    )


async def _before(ctx: RequestContext, found: BatchInfo, members: Sequence[tuple[str, str]]) -> list[Node]:
    """The run that has filled the batch, and the one that dispatched that."""
    nodes: list[Node] = []
    page = await ctx.runtime.runs.list(batch=found.id, limit=1) if members else ()
    parent = next((run.parent for run in page), None)
    while parent is not None and len(nodes) < MOST_BEFORE:
        try:
            run = await ctx.runtime.runs.get(parent)
        except RunNotFound:
            break
        nodes.insert(0, _node(run, ctx))
        parent = run.parent
    return nodes


def _node(run: Run, ctx: RequestContext, note: str = "") -> Node:
    ended = run.finished_at
    took = (
        f", {format_duration(ended - run.attempted_at)}" if ended and run.attempted_at and run.state in TERMINAL else ""
    )
    when = f"{ctx.render.clock(ended)}{took}" if ended else ""
    return Node(job=run.job, state=run.state, run_id=run.id, note=", ".join(part for part in (note, when) if part))


def _members(runs: Sequence[tuple[str, str]], total: int) -> list[Node]:
    """The members by job."""
    jobs = Counter(job for job, _ in runs)
    nodes: list[Node] = []
    short = len(jobs) <= MOST_JOBS + 1  # the last one takes no more room than words about it
    for job, number in jobs.most_common(None if short else MOST_JOBS):
        states = [_cell(state) for its, state in runs if its == job]
        words = ", ".join(f"{count(many)} {state.replace('_', ' ')}" for state, many in Counter(states).items())
        # The picture has the first ones only.
        shown = total if len(jobs) == 1 else number
        nodes.append(Node(job=job, number=shown, cells=charts.cells(states, words)))
    if not short:
        nodes.append(Node(job=f"{len(jobs) - MOST_JOBS} more jobs"))
    return nodes


def _inner(batches: Sequence[BatchInfo]) -> list[Node]:
    """The batches inside this one, beginning with those that have failed."""
    nodes = [
        Node(job=one.name, state=SHOWN_AS.get(one.state, one.state), batch_id=one.id, note=f"batch, {one.state}")
        for one in sorted(batches, key=lambda one: one.state != BatchState.FAILED)
    ]
    return nodes if len(nodes) <= MOST_JOBS + 1 else [*nodes[:MOST_JOBS], Node(job="more batches")]


async def _around(ctx: RequestContext, found: BatchInfo) -> BatchInfo | None:
    """The batch that this one is in."""
    with suppress(RunNotFound):
        return await ctx.runtime.batches.get(found.parent) if found.parent else None
    return None


def _cell(state: str) -> str:
    if state in (RunState.SUCCEEDED, RunState.RUNNING, RunState.RETRYING):
        return state
    return "dead_lettered" if state in ILL else "waiting"


async def _after(ctx: RequestContext, batch_id: str, noted: Any) -> list[Node]:
    """The callbacks: those that have come, and those that will."""
    nodes: list[Node] = []
    for word, column in zip(WHEN, callback_batch_id(batch_id), strict=True):
        came = await ctx.runtime.runs.list(batch=column, limit=MOST_JOBS)
        nodes += [_node(run, ctx, WHEN[word]) for run in came]
        if not len(came):
            nodes += [Node(job=job, note=WHEN[word]) for job in noted.get(word, ())]
    return nodes


async def batch_changed(ctx: RequestContext) -> Response:
    """`POST /batches/{id}/{verb}`"""
    batches, verb = ctx.runtime.batches, ctx.request.path_params["verb"]
    change = {"retry": batches.retry, "cancel": batches.cancel}.get(verb)
    if change is None:
        raise InvalidOption(f"a batch cannot {verb!r}: retry or cancel it")
    require_action(ctx, verb)
    reason = first(await ctx.form(), "reason")
    found = await change(ctx.request.path_params["id"], reason=reason, by=ctx.user.name)
    return ctx.render.to(f"/batches/{found.id}")
