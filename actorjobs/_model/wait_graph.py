"""The graph of what waiting handlers need.

Its nodes are runs, batches, and the messages and concurrency limits that runs wait for. An
edge leads from a node to something that it needs in order to finish.

A node's *depth* is the number of handlers in the longest line of waits that leads to it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterator
from datetime import datetime
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from actorjobs._model.run import describe_state

MAX_BRANCHES = 100
"""The number of waits to record per handler, and of runs to follow per state of a batch.

The rest come up as these finish.
"""
MAX_CLAUSES = 8
DEADLOCK_ADVICE = "Unless one of these waits has a timeout, cancel one of the runs."
CONCURRENCY_LIMIT = "a Concurrency limit"
"""The label of a limit. Its key is left out, because it can contain values from a payload."""


class HandlerWait(NamedTuple):
    """The wait of a running handler for a run or a batch."""

    run_id: str
    attempt: int
    depth: int
    """The depth at which the attempt started, which still applies if nothing awaits the run anymore."""
    awaited_id: str


class DuplicateWait(NamedTuple):
    """The wait of a blocked unique run for a duplicate that has started."""

    duplicate_id: str
    is_mutual: bool
    """Whether the duplicate waits for the blocked run too, directly or through others."""


class NeededRun(NamedTuple):
    """A needed run that waits only for its due time, its limits, and a slot."""

    id: str
    queue: str
    job: str
    partition_key: str
    available_at: datetime


class WaitingHandler(NamedTuple):
    """The place and the start of an attempt whose handler is waiting."""

    queue: str
    worker: str | None
    claimed_at: datetime


class WaitGraph:
    """Some waiting handlers, and everything that they need. Read it only after the last `add_*` call."""

    def __init__(self, now: datetime) -> None:
        self.now = now
        self.edges: dict[str, list[str]] = {}
        self.labels: dict[str, str] = {}
        """The description of each node, such as `run 01a… (send_email)`."""
        self.states: dict[str, str] = {}
        """The state of each run."""
        self.handlers: dict[str, WaitingHandler] = {}
        self.needed: list[NeededRun] = []
        """The needed runs that have yet to start, earliest first."""
        self._start_depths: dict[str, int] = {}

    def add_wait(self, wait: HandlerWait, handler: WaitingHandler) -> None:
        self.handlers[wait.run_id] = handler
        self._start_depths[wait.run_id] = wait.depth
        self.add_need(wait.run_id, wait.awaited_id)

    def add_need(self, source: str, target: str) -> None:
        self.edges.setdefault(source, []).append(target)

    def is_needed_by(self, node: str, source: str) -> bool:
        """Return `True` if a line of needs leads from `source` to a node."""
        reached: set[str] = set()
        level = {source}
        while level:
            level = {target for other in level for target in self.edges.get(other, ())} - reached
            reached |= level
        return node in reached

    @cached_property
    def depths(self) -> Counter[str]:
        """The depth of each node. The edge that closes a cycle does not count."""
        depths = Counter(self._start_depths)
        passed: set[str] = set()
        for source in reversed(list(self._walk_needs_first())):
            passed.add(source)
            depth = depths[source] + (source in self._start_depths)
            for target in self.edges[source]:
                if target not in passed and depths[target] < depth:
                    depths[target] = depth
        return depths

    def _walk_needs_first(self) -> Iterator[str]:
        """Yield each node that has needs, after the nodes that it needs."""
        unvisited = {source: iter(targets) for source, targets in self.edges.items()}
        for root in self.edges:
            stack = [(root, unvisited.pop(root))] if root in unvisited else []
            while stack:
                source, targets = stack[-1]
                target = next(targets, None)
                if target is None:
                    stack.pop()
                    yield source
                elif target in unvisited:
                    stack.append((target, unvisited.pop(target)))

    @cached_property
    def deadlocked(self) -> list[str]:
        """The waiting handlers from which every path ends in a cycle."""
        sources = defaultdict[str, list[str]](list)
        for source, targets in self.edges.items():
            for target in targets:
                sources[target].append(source)
        stuck = set(self.edges)
        moving = [target for target in sources if target not in stuck]
        for target in moving:
            moving += stuck.intersection(sources[target])
            stuck.difference_update(sources[target])
        return sorted(stuck & self.handlers.keys())

    def find_cycles(self) -> Iterator[str]:
        """Yield one deadlocked handler for each cycle, from inside the cycle if it has one."""
        seen: set[str] = set()
        for run_id in self.deadlocked:
            if run_id not in seen:
                *path, repeated = self.trace(run_id)
                cycle = path[path.index(repeated) :]
                if repeated not in seen:
                    yield next((node for node in cycle if node in self.handlers), run_id)
                seen.update(path)

    def trace(self, run_id: str) -> list[str]:
        """Follow one line of needs until it ends, or returns to a node that it has passed."""
        path: dict[str, None] = {}
        node = run_id
        while node in self.edges and node not in path:
            path[node] = None
            node = min(self.edges[node], key=lambda target: (target not in self.edges, target))
        return [*path, node]

    def describe(self, run_id: str, hidden: Container[str] = ()) -> str:
        """Return a sentence about what a waiting handler needs, which ends at the first `hidden` node."""
        path = self.trace(run_id)
        clauses: list[str] = []
        for source, target in pairwise(path):
            verb = "is held by" if self.labels.get(source) == CONCURRENCY_LIMIT else "waits for"
            if target in hidden:
                clauses.append(f"{verb} work that you do not have permission to view")
                break
            clauses.append(f"{verb} {self.labels.get(target, target)}")
        else:
            if path[-1] in self.states and path[-1] not in self.edges:
                clauses.append(describe_state(self.states[path[-1]]))
        if len(clauses) > MAX_CLAUSES:
            clauses[MAX_CLAUSES // 2 : -MAX_CLAUSES // 2] = ["waits for a line of further runs"]
        prefix = "is deadlocked: it " if run_id in self.deadlocked else ""
        return f"The handler of {self.labels[run_id]} {prefix}{', which '.join(clauses)}."
