"""The Batches page and the flow diagram of a single batch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from starlette.responses import Response

from actorjobs._admin.cancellations import DeadLetters
from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BatchInfo, BatchState, Run, RunState
from actorjobs._runtime.runtime import get_admin
from actorjobs._store.dependencies.batches import callback_batch_ids
from actorjobs.errors import RunNotFound
from actorjobs.web._actions import load_notes
from actorjobs.web._pages.run_table import build_rows
from actorjobs.web._render import charts
from actorjobs.web._render.formatting import format_count
from actorjobs.web._request import RequestContext

MAX_CELLS: Final = 600
MAX_NODES_PER_STAGE: Final = 4
MAX_ANCESTORS: Final = 2
MAX_CHILD_BATCHES: Final = 100
MAX_FAILED_RUNS: Final = 20
FAILED_STATES: Final = (RunState.DEAD_LETTERED, RunState.CANCELED, RunState.EXPIRED)
STATE_ICONS: Final[Mapping[str, str]] = {BatchState.OPEN: "queued", BatchState.FAILED: "dead_lettered"}
CALLBACK_TRIGGERS: Final = {"then": "when all succeed", "catch": "on the first failure", "finally": "when all finish"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A box in the flow diagram.

    It shows a single run, a child batch, all runs of one job (with `cells`), or a
    callback that has not been dispatched yet (without an ID).
    """

    job: str
    state: str = "queued"
    run_id: str | None = None
    batch_id: str | None = None
    note: str = ""
    count: int = 1
    cells: Any = None


async def list_batches(ctx: RequestContext) -> Response:
    """Render the newest batches."""
    return await ctx.render.page("batches.html", batches=await ctx.data.batches())


async def show_batch(ctx: RequestContext) -> Response:
    """Render a batch with its flow diagram and its failed runs."""
    batch = await ctx.runtime.batches.get(ctx.request.path_params["id"])
    flow, children = await ctx.data.batch_contents(batch, max_runs=MAX_CELLS, max_children=MAX_CHILD_BATCHES)
    runs = ctx.runtime.runs
    now = await ctx.data.now()
    counts = Counter(await get_admin(ctx.runtime).reports.count_by_state(batch=batch.id))
    failed_runs: list[Run] = []
    for state in FAILED_STATES:
        if counts[state]:
            failed_runs.extend(await runs.list(batch=batch.id, state=state, limit=MAX_FAILED_RUNS))
    members = _build_member_nodes(flow.runs, sum(counts.values()) if children else batch.total)
    members += _build_child_nodes(children)
    stages = [[node] for node in await _load_ancestor_nodes(ctx, batch, flow.runs)]
    if members:
        stages.append(members)
    callbacks = await _load_callback_nodes(ctx, batch.id, flow.callbacks)
    if callbacks:
        stages.append(callbacks)
    elapsed = now - (batch.sealed_at or batch.created_at)
    finished = batch.done + batch.failed
    seconds_left = None
    if finished and batch.ended_at is None:
        seconds_left = elapsed.total_seconds() / finished * (batch.total - finished)
    dead_letters = DeadLetters()
    if counts[RunState.DEAD_LETTERED] and "cancel" in ctx.user.permissions:
        criteria = {"batch": batch.id, "state": RunState.DEAD_LETTERED}
        dead_letters = await get_admin(ctx.runtime).operations.count_dead_letters(criteria)
    return await ctx.render.page(
        "batch.html",
        batch=batch,
        parent=await _load_parent(ctx, batch),
        stages=[(stage, charts.fan_out(len(stage)) if len(stage) > 1 else "") for stage in stages],
        counts=counts,
        waiting=batch.total - finished - counts[RunState.RUNNING],
        seconds_left=seconds_left,
        failed_rows=await build_rows(ctx, failed_runs),
        dead_letters=dead_letters,
        notes=await load_notes(ctx, f"batch {batch.id}"),
    )


async def _load_ancestor_nodes(ctx: RequestContext, batch: BatchInfo, members: Sequence[tuple[str, str]]) -> list[Node]:
    """Return the nodes for the run that filled the batch and for that run's parent."""
    nodes: list[Node] = []
    page = await ctx.runtime.runs.list(batch=batch.id, limit=1) if members else ()
    parent = next((run.parent for run in page), None)
    while parent is not None and len(nodes) < MAX_ANCESTORS:
        try:
            run = await ctx.runtime.runs.get(parent)
        except RunNotFound:
            break
        nodes.insert(0, _build_run_node(run, ctx))
        parent = run.parent
    return nodes


def _build_run_node(run: Run, ctx: RequestContext, trigger: str = "") -> Node:
    parts = [trigger] if trigger else []
    finished_at = run.finished_at
    if finished_at:
        parts.append(ctx.render.clock(finished_at))
        if run.attempted_at and run.state in TERMINAL:
            parts.append(format_duration(finished_at - run.attempted_at))
    return Node(job=run.job, state=run.state, run_id=run.id, note=", ".join(parts))


def _build_member_nodes(runs: Sequence[tuple[str, str]], total: int) -> list[Node]:
    """Group the `(job, state)` pairs of a batch's runs into one node per job."""
    jobs = Counter(job for job, _ in runs)
    nodes: list[Node] = []
    show_all = len(jobs) <= MAX_NODES_PER_STAGE + 1  # One extra node fits in the placeholder's space.
    for job, job_count in jobs.most_common(None if show_all else MAX_NODES_PER_STAGE):
        states = [_cell_class(state) for run_job, state in runs if run_job == job]
        description = ", ".join(
            f"{format_count(count)} {state.replace('_', ' ')}" for state, count in Counter(states).items()
        )
        # `runs` holds at most MAX_CELLS runs, so use the batch's total when there is only one job.
        run_count = total if len(jobs) == 1 else job_count
        nodes.append(Node(job=job, count=run_count, cells=charts.state_grid(states, description)))
    if not show_all:
        nodes.append(Node(job=f"{len(jobs) - MAX_NODES_PER_STAGE} more jobs"))
    return nodes


def _build_child_nodes(batches: Sequence[BatchInfo]) -> list[Node]:
    """Build the nodes for child batches, with failed batches first."""
    nodes = [
        Node(
            job=batch.name,
            state=STATE_ICONS.get(batch.state, batch.state),
            batch_id=batch.id,
            note=f"batch, {batch.state}",
        )
        for batch in sorted(batches, key=lambda batch: batch.state != BatchState.FAILED)
    ]
    return nodes if len(nodes) <= MAX_NODES_PER_STAGE + 1 else [*nodes[:MAX_NODES_PER_STAGE], Node(job="more batches")]


async def _load_parent(ctx: RequestContext, batch: BatchInfo) -> BatchInfo | None:
    with suppress(RunNotFound):
        return await ctx.runtime.batches.get(batch.parent) if batch.parent else None
    return None


def _cell_class(state: str) -> str:
    if state in (RunState.SUCCEEDED, RunState.RUNNING, RunState.RETRYING):
        return state
    return "dead_lettered" if state in FAILED_STATES else "waiting"


async def _load_callback_nodes(ctx: RequestContext, batch_id: str, declared: Any) -> list[Node]:
    """Return the nodes for a batch's callbacks, whether dispatched or still pending."""
    nodes: list[Node] = []
    for (kind, trigger), callback_id in zip(CALLBACK_TRIGGERS.items(), callback_batch_ids(batch_id), strict=True):
        dispatched = await ctx.runtime.runs.list(batch=callback_id, limit=MAX_NODES_PER_STAGE)
        nodes += [_build_run_node(run, ctx, trigger) for run in dispatched]
        if not len(dispatched):
            nodes += [Node(job=job, note=trigger) for job in declared.get(kind, ())]
    return nodes
