"""The flow diagram of a batch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from markupsafe import Markup

from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._admin.operators.batch_list import label_batch
from actorjobs._codec.redaction import redact_name
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BatchInfo, BatchState, Run, RunState, callback_batch_id
from actorjobs._store.reports import BatchFlow
from actorjobs._support.text import plural
from actorjobs.errors import RunNotFound
from actorjobs.web._render import charts
from actorjobs.web._render.formatting import format_count
from actorjobs.web._request import RequestContext
from actorjobs.web._search import format_term

MAX_NODES: Final = 5
"""The maximum number of nodes of one kind in a stage. If there are more, the last node sums up the rest."""
MAX_ANCESTORS: Final = 2
FAILED_STATES: Final = (RunState.DEAD_LETTERED, RunState.EXPIRED, RunState.CANCELED)
STATE_ICONS: Final = {"open": "queued", "failed": "dead_lettered", "canceling": "canceled"}
CALLBACK_TRIGGERS: Final = {"then": "when all succeed", "catch": "on the first failure", "finally": "when all finish"}
_CELL_LABELS: Final = ("succeeded", "failed", "canceled", "running", "retrying", "waiting")


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A box in the flow diagram.

    It shows a single run, a nested batch, a group of either (with `cells`), or something
    that has no page, such as a callback that has not been dispatched yet.
    """

    title: str
    state: str = "queued"
    url: str | None = None
    note: str = ""
    cells: Markup | None = None


async def load_stages(
    ctx: RequestContext,
    batch: BatchInfo,
    flow: BatchFlow,
    children: Sequence[BatchInfo],
    callbacks: Mapping[str, Mapping[RunState, int]],
) -> list[list[Node]]:
    """Return the columns of the diagram. `callbacks` has the counts of the callback runs, by their `batch`."""
    stages = [[node] for node in await _load_ancestor_nodes(ctx, batch)]
    stages.append([*_build_job_nodes(ctx, batch, flow), *_build_child_nodes(ctx, batch, flow, children)])
    stages.append(await _load_callback_nodes(ctx, batch, flow, callbacks))
    return [stage for stage in stages if stage]


async def _load_ancestor_nodes(ctx: RequestContext, batch: BatchInfo) -> list[Node]:
    """Return the nodes for the run that filled the batch and for that run's parent."""
    nodes: list[Node] = []
    parent = next((run.parent for run in await ctx.runtime.runs.list(batch=batch.id, limit=1)), None)
    while parent is not None and len(nodes) < MAX_ANCESTORS:
        try:
            run = await ctx.runtime.runs.get(parent)
        except RunNotFound:
            break
        nodes.insert(0, _build_run_node(ctx, run))
        parent = run.parent
    return nodes


def _build_run_node(ctx: RequestContext, run: Run, trigger: str = "") -> Node:
    parts = [trigger] if trigger else []
    finished_at = run.finished_at
    if finished_at:
        parts.append(ctx.render.clock(finished_at))
        if run.attempted_at and run.state in TERMINAL:
            parts.append(format_duration(finished_at - run.attempted_at))
    return Node(title=run.job, state=run.state, url=ctx.render.url(f"/runs/{run.id}"), note=", ".join(parts))


def _build_group_node(name: str, states: Mapping[str, int], url: str) -> Node:
    """Build the node for a group of runs or batches from the number in each state."""
    counts: dict[str, int] = dict.fromkeys(_CELL_LABELS, 0)
    for state, count in states.items():
        counts[_label_cell(state)] += count
    note = ", ".join(f"{format_count(count)} {label}" for label, count in counts.items() if count)
    cells = charts.state_grid({STATE_ICONS.get(label, label): count for label, count in counts.items()}, note)
    return Node(
        title=f"{format_count(sum(counts.values()))} \N{MULTIPLICATION SIGN} {name}", url=url, note=note, cells=cells
    )


def _label_cell(state: str) -> str:
    if state in _CELL_LABELS:
        return state
    return "failed" if state in FAILED_STATES else "waiting"


def _build_job_nodes(ctx: RequestContext, batch: BatchInfo, flow: BatchFlow) -> list[Node]:
    """Build a node for each job, starting with the job that has the most runs."""
    search = format_term("batch", batch.id)
    jobs = sorted(flow.runs, key=lambda job: (-sum(flow.runs[job].values()), job))
    shown = jobs if len(jobs) <= MAX_NODES else jobs[: MAX_NODES - 1]
    nodes = [
        _build_group_node(job, flow.runs[job], ctx.render.url("/runs", q=f"{search} {format_term('job', job)}"))
        for job in shown
    ]
    if others := jobs[len(shown) :]:
        states = sum((Counter(flow.runs[job]) for job in others), Counter[str]())
        nodes.append(_build_group_node(plural(len(others), "more job"), states, ctx.render.url("/runs", q=search)))
    return nodes


def _build_child_nodes(
    ctx: RequestContext, batch: BatchInfo, flow: BatchFlow, children: Sequence[BatchInfo]
) -> list[Node]:
    """Build the nodes for nested batches, with failed batches first."""
    others = Counter(flow.children)
    ordered = sorted(children, key=lambda child: label_batch(child) != BatchState.FAILED)
    nodes: list[Node] = []
    for child in ordered if others.total() <= MAX_NODES else ordered[: MAX_NODES - 1]:
        label = label_batch(child)
        url = ctx.render.url(f"/batches/{child.id}")
        nodes.append(
            Node(title=redact_name(child.name), state=STATE_ICONS.get(label, label), url=url, note=f"batch, {label}")
        )
        others -= Counter([child.state.value if label == "canceling" else label])
    if others:
        nodes.append(_build_group_node("more batches", others, ctx.render.url("/batches", parent=batch.id)))
    return nodes


async def _load_callback_nodes(
    ctx: RequestContext, batch: BatchInfo, flow: BatchFlow, callbacks: Mapping[str, Mapping[RunState, int]]
) -> list[Node]:
    """Return the nodes for a batch's callbacks, whether dispatched or still pending."""
    nodes: list[Node] = []
    for kind, trigger in CALLBACK_TRIGGERS.items():
        group = callback_batch_id(kind, batch.id)
        states = {state.value: count for state, count in callbacks[group].items() if count}
        if sum(states.values()) > MAX_NODES:
            url = ctx.render.url("/runs", q=format_term("batch", group))
            nodes.append(_build_group_node(f"callback {trigger}", states, url))
        elif states:
            nodes += [_build_run_node(ctx, run, trigger) for run in await ctx.runtime.runs.list(batch=group)]
        else:
            nodes += [Node(title=job, note=trigger) for job in flow.callbacks.get(kind, ())]
    return nodes
