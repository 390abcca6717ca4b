"""Search breadth-first for the shortest sequences that cause a violation."""

from __future__ import annotations

import logging
import math
from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Literal, NamedTuple
from unittest.mock import patch

from tests.simulation import determinism
from tests.simulation.databases import Sqlite
from tests.simulation.sequences.applications import Application
from tests.simulation.sequences.commands import REFUSALS, Operator
from tests.simulation.sequences.states import RUN_ID, State
from tests.simulation.sequences.world import Action, World

Path = tuple[str, ...]
Provider = Literal["down", "up"]
PROVIDER_STATES: tuple[Provider, ...] = ("down", "up")


@dataclass
class Report:
    states: int = 0
    paths: defaultdict[str, list[Path]] = field(default_factory=lambda: defaultdict(list))
    """The first path to each violating state, by violation."""

    @property
    def violations(self) -> int:
        return sum(map(len, self.paths.values()))

    def format_examples(self, count: int = 2) -> list[str]:
        """Describe the shortest paths to each violation."""
        return [
            f"{violation} ({len(paths)}): {'; '.join((*path, 'bulk retry'))}"
            for violation, paths in self.paths.items()
            for path in sorted(paths, key=len)[:count]
        ]


def explore(database: Sqlite, application: Application, depth: int, *, full: bool = False, compared: int = 2) -> Report:
    """Try every sequence of up to `depth` commands, followed by a bulk retry.

    Before and after each command, workers run with the provider down, run with the
    provider up, or don't run. Unless `full` is true, the commands of the longest
    sequences are tried only back to back. The first `compared` commands of each
    sequence are also sent from a process without the application.
    """
    world = World(database, application.jobs)
    search = _Search(world, application, depth, full=full, compared=compared)
    with (
        patch.object(determinism, "MAX_ITERATIONS", math.inf),  # One event loop runs the whole search.
        patch.multiple(logging.getLogger("actorjobs"), handlers=[world.warnings], propagate=False),
    ):
        return database.run(search.run())


class _Node(NamedTuple):
    state: State
    path: Path
    commands: int

    @property
    def has_worked(self) -> bool:
        return len(self.path) > self.commands

    def extend(self, command: str, state: State) -> _Node:
        return _Node(state, (*self.path, command), self.commands + 1)


class _Result(NamedTuple):
    """The result of an accepted command."""

    state: State
    warnings: frozenset[str]


class _Outcome(NamedTuple):
    """The result of a state's recovery."""

    violations: frozenset[str]
    effects: str


class _Search:
    def __init__(self, world: World, application: Application, depth: int, *, full: bool, compared: int) -> None:
        self._world = world
        self._application = application
        self._depth = depth
        self._is_full = full
        self._compared = compared
        self._report = Report()
        self._judged: set[str] = set()
        self._outcomes: dict[str, _Outcome] = {}
        self._after_work: dict[tuple[str, Provider], State] = {}
        self._after_retry: dict[str, State] = {}

    async def run(self) -> Report:
        queue = deque([_Node(await self._set_up(), (), 0)])
        worked: set[str] = set()
        limits: dict[str, int] = {}  # The longest sequences that each state was expanded for.
        while queue:
            node = queue.popleft()
            key = node.state.key
            # A path ends at its first violation, but a faulty bulk retry must not hide all other faults.
            if await self._judge(node) and node.path:
                continue
            if key not in worked and (self._is_full or node.commands < self._depth):
                worked.add(key)
                for provider in PROVIDER_STATES:
                    state = await self._work(node.state, provider)
                    queue.appendleft(_Node(state, (*node.path, f"work ({provider})"), node.commands))
            limit = self._depth - 1 if node.has_worked and not self._is_full else self._depth
            if node.commands < limit and limits.get(key, 0) < limit:
                limits[key] = limit
                queue.extend(await self._try_commands(node))
        return self._report

    async def _set_up(self) -> State:
        world = self._world
        world.jobs = self._application.old_jobs or self._application.jobs
        for action in self._application.setup:
            async with world.connect():
                await world.perform(action)
            await world.work(provider_up=False)
        world.jobs = self._application.jobs
        for action in self._application.backlog:
            async with world.connect():
                await world.perform(action)
        state = State(world)
        assert self._application.backlog or any(run.state in ("dead_lettered", "retrying") for run in state.runs)
        assert not state.violations
        return state

    async def _try_commands(self, node: _Node) -> list[_Node]:
        """Return the result of each command that is accepted."""
        world = self._world
        operator = Operator(self._application, node.state.runs, full=self._is_full)
        node.state.restore(world)
        commands = operator.list_commands(world)
        async with world.connect():
            results = {name: await self._try(node.state, command) for name, command in commands}
        nodes = [node.extend(name, result.state) for name, result in results.items() if result]
        if node.commands < self._compared:
            for name, command in commands:
                if name not in self._application.events:
                    nodes += await self._compare(node, name, command, results[name])
        return nodes

    async def _try(self, state: State, command: Action) -> _Result | None:
        """Send a command, and restore the state. Return `None` if it is refused."""
        world = self._world
        revision = world.database.revision
        try:
            await world.perform(command)
        except REFUSALS:
            if world.database.revision != revision:
                state.restore(world)
            return None
        result = _Result(State(world), frozenset(RUN_ID.sub("ID", message) for message in world.warnings.messages))
        state.restore(world)
        return result

    async def _compare(self, node: _Node, name: str, command: Action, expected: _Result | None) -> list[_Node]:
        """Require that without the application, a command has the same effects, is refused, or warns.

        Returns:
            The resulting node, if only its rows differ, so that later commands are tried on it.
        """
        expected = expected or _Result(node.state, frozenset())
        node.state.restore(self._world)
        async with self._world.connect(with_jobs=False):  # A runtime warns only once, so don't reuse it.
            result = await self._try(node.state, command)
        # A warning that the command also gives with the application says nothing about the difference.
        if result is None or result.warnings - expected.warnings or result.state.key == expected.state.key:
            return []
        other = node.extend(f"{name} (without the app)", result.state)
        if await self._get_outcome(result.state) == await self._get_outcome(expected.state):
            return [other]
        self._report.paths["other effects without the app"].append(other.path)
        return []

    async def _judge(self, node: _Node) -> frozenset[str]:
        """Return the violations of a state or of its recovery, and report them once."""
        violations, _ = await self._get_outcome(node.state)
        if node.state.key not in self._judged:
            self._judged.add(node.state.key)
            self._report.states += 1
            if violations:
                self._report.paths[" and ".join(sorted(violations))].append(node.path)
        return violations

    async def _get_outcome(self, state: State) -> _Outcome:
        if state.key not in self._outcomes:
            final = state if state.violations else await self._recover(state)
            final.restore(self._world)
            if not final.violations:
                await self._application.check_outcome(self._world)
            self._outcomes[state.key] = _Outcome(frozenset(self._world.facts.violations), final.effects)
        return self._outcomes[state.key]

    async def _recover(self, state: State) -> State:
        """End the outage, and retry all dead letters."""
        rounds = self._application.bulk_retries
        # A parent fails only when it resumes, and until then the first bulk retry can't select it.
        parent_ids = {run.parent for run in state.runs if run.state == "dead_lettered"}
        if any(run.has_due_time and run.id in parent_ids for run in state.runs):
            rounds += 1
        for _ in range(rounds):
            if any(run.state in self._application.retried_states and not run.is_superseded for run in state.runs):
                state = await self._retry_everything(state)
            state = await self._work(state, "up")
        return state

    async def _retry_everything(self, state: State) -> State:
        if state.key not in self._after_retry:
            state.restore(self._world)
            async with self._world.connect():
                await self._world.perform(self._application.retry_everything)
            self._after_retry[state.key] = State(self._world)
        return self._after_retry[state.key]

    async def _work(self, state: State, provider: Provider) -> State:
        if all(run.is_finished for run in state.runs) and not self._application.has_background_work:
            return state
        if (state.key, provider) not in self._after_work:
            state.restore(self._world)
            await self._world.work(provider_up=provider == "up")
            result = State(self._world)
            self._after_work[state.key, provider] = result
            if not any(run.is_delayed for run in result.runs):  # More work would change nothing.
                self._after_work.update({(result.key, later): result for later in PROVIDER_STATES})
        return self._after_work[state.key, provider]
