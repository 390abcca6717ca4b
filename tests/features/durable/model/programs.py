"""Random durable programs, and a reference that runs them without a journal."""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from random import Random
from typing import Any, Protocol, TypeAlias, TypeVar

import actorjobs as aj

T = TypeVar("T")

TRIES = 3
RETRY = aj.Retry(TRIES, aj.Fixed(5))
WAIT_TIMEOUT = 20
EARLY = -1
"""The delay of a message that is sent before the run starts."""
MAX_DEPTH = 2


@dataclass(frozen=True)
class Step:
    """A step whose first tries fail, or time out if it `hangs`. It returns its name."""

    name: str
    failures: int = 0
    seconds: float = 0
    hangs: bool = False
    dispatches: bool = False
    compensates: bool = False


@dataclass(frozen=True)
class Sleep:
    name: str
    seconds: float


@dataclass(frozen=True)
class Wait:
    """A wait whose message is sent `delay` seconds after the wait begins, or never."""

    name: str
    delay: float | None
    timeout: float | None


@dataclass(frozen=True)
class Compound:
    """An `if`, `except`, `except canceled`, `finally`, or `gather`, and its blocks."""

    kind: str
    name: str
    blocks: tuple[Block, ...]


Node: TypeAlias = Step | Sleep | Wait | Compound
Block: TypeAlias = tuple[Node, ...]


class Programs:
    """A generator of programs. The simplest choices come first, which helps shrinking."""

    def __init__(self, rng: Random, *, has_branches: bool = True) -> None:
        self._rng = rng
        self._names = (f"n{number}" for number in count())
        self._compounds = ["finally", "except", "except canceled", "if", *["gather"] * (3 * has_branches)]

    def block(self, depth: int = 0) -> Block:
        return tuple(self._node(depth) for _ in range(self._rng.randint(1, 2 if depth else 3)))

    def _node(self, depth: int) -> Node:
        choose = self._rng.choice
        name = next(self._names)
        match choose([*["step"] * 4, "sleep", "wait", "wait", *(self._compounds if depth < MAX_DEPTH else ())]):
            case "step":
                flags = [False, False, False, True]
                return Step(name, choose([0, 0, 0, 1, 2, TRIES]), choose([0, 0.3, 4]), choose(flags), choose(flags))
            case "sleep":
                return Sleep(name, choose([0.5, 7, 30]))
            case "wait":
                delay = choose([EARLY, 0, 3, 11, WAIT_TIMEOUT + 1, None])
                return Wait(name, delay, WAIT_TIMEOUT if delay is None else choose([WAIT_TIMEOUT, None]))
            case kind:
                size = choose([2, 2, 3]) if kind == "gather" else 2
                blocks = tuple(self.block(depth + 1) for _ in range(size))
                if kind not in ("if", "gather"):
                    blocks = blocks[0], tuple(map(_declare_compensation, blocks[1]))
                return Compound(kind, name, blocks)

    def release(self, block: Block) -> Block:
        """Return a later version of a program, with nodes added, removed, and reordered."""
        nodes = [
            replace(node, blocks=tuple(map(self.release, node.blocks))) if isinstance(node, Compound) else node
            for node in block
            if self._rng.randint(0, 4) < 4
        ]
        if self._rng.choice([False, True]):
            nodes.append(self._node(MAX_DEPTH))
        self._rng.shuffle(nodes)
        return tuple(nodes)


def _declare_compensation(node: Node) -> Node:
    """Turn two of three steps into compensations. The rest stand for alerts and fallbacks."""
    return replace(node, compensates=True) if isinstance(node, Step) and int(node.name[1:]) % 3 else node


def walk(block: Block) -> Iterator[Node]:
    for node in block:
        yield node
        for inner in node.blocks if isinstance(node, Compound) else ():
            yield from walk(inner)


class Operations(Protocol):
    """The operations that a program calls."""

    async def step(self, step: Step) -> str: ...

    async def sleep(self, sleep: Sleep) -> None: ...

    async def wait(self, wait: Wait) -> str | None: ...

    async def gather(self, blocks: Sequence[Block]) -> list[Any]: ...


async def interpret(block: Block, operations: Operations) -> list[Any]:
    """Run a program, and return everything that it has observed."""
    return [await _interpret(node, operations) for node in block]


async def _interpret(node: Node, operations: Operations) -> Any:
    match node:
        case Step():
            return await operations.step(node)
        case Sleep():
            return await operations.sleep(node)
        case Wait():
            return await operations.wait(node)
        case Compound("gather"):
            return await operations.gather(node.blocks)
        case Compound("if"):
            condition = await operations.step(Step(node.name))
            return await interpret(node.blocks[int(condition[1:]) % 2], operations)
        case Compound("finally"):
            try:
                return await interpret(node.blocks[0], operations)
            finally:
                await interpret(node.blocks[1], operations)
        case _:
            try:
                return await interpret(node.blocks[0], operations)
            except aj.StepFailed as error:
                return [error.step, error.failures, await interpret(node.blocks[1], operations)]
            except aj.RunCanceled:
                if node.kind != "except canceled":
                    raise
                return ["canceled", await interpret(node.blocks[1], operations)]


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never yields, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("The coroutine has yielded.")


class Reference:
    """The meaning of a program, with no journal, time, or concurrency.

    The operations at which a cancellation arrives depend on timing, so they are an input.
    """

    def __init__(self, program: Block, canceled: Collection[str]) -> None:
        self._canceled = canceled
        self._has_seen_cancel = False
        self.effects: set[str] = set()
        self.children: set[str] = set()
        self.before_cancel: set[str] = set()
        """The operations that completed in a branch that had not been canceled."""
        self.canceled_again: set[str] = set()
        self.shielded: set[str] = set()
        """The compensations that the program has reached."""
        self.in_rollback: set[str] = set()
        """The sleeps and waits that follow a compensation, which a cancellation may let finish."""
        self.ending: tuple[aj.RunState, Any]
        """The final state, with the result or the name of the step that failed."""
        try:
            self.ending = aj.RunState.SUCCEEDED, run_blocking(interpret(program, self))
        except aj.StepFailed as error:
            self.ending = aj.RunState.DEAD_LETTERED, error.step
        except aj.RunCanceled:
            self.ending = aj.RunState.CANCELED, None

    def may_end_canceled(self) -> bool:
        """Return whether the program's failure may conclude a rollback, which ends a canceled run."""
        return self.ending[0] is aj.RunState.DEAD_LETTERED and bool(self.shielded) and self.shielded <= self.effects

    def _begin(self, name: str, entry_name: str) -> None:
        if self.shielded and entry_name != name:
            self.in_rollback.add(entry_name)
        if entry_name in self._canceled:
            if self._has_seen_cancel:
                self.canceled_again.add(name)
            self._has_seen_cancel = True
            raise aj.RunCanceled("The run was canceled.")
        if not self._has_seen_cancel:
            self.before_cancel.add(entry_name)

    async def step(self, step: Step) -> str:
        if step.compensates:
            self.shielded.add(step.name)
        self._begin(step.name, step.name)
        if step.dispatches:
            self.children.add(step.name)
        if step.failures >= TRIES:
            raise aj.StepFailed(step.name, message="", failures=TRIES, types=())
        self.effects.add(step.name)
        return step.name

    async def sleep(self, sleep: Sleep) -> None:
        self._begin(sleep.name, f"sleep({sleep.name})")

    async def wait(self, wait: Wait) -> str | None:
        self._begin(wait.name, f"wait_for({wait.name})")
        is_missed = wait.delay is None or (wait.timeout is not None and wait.delay > wait.timeout)
        return None if is_missed else wait.name

    async def gather(self, blocks: Sequence[Block]) -> list[Any]:
        inherited = seen = self._has_seen_cancel
        results: list[Any] = []
        failed_compensations: list[BaseException] = []
        cancellations: list[BaseException] = []
        failures: list[BaseException] = []
        for block in blocks:
            self._has_seen_cancel = inherited
            try:
                results.append(await interpret(block, self))
            except aj.StepFailed as error:
                (failed_compensations if self._has_seen_cancel else failures).append(error)
            except aj.RunCanceled as error:
                cancellations.append(error)
            seen |= self._has_seen_cancel
        self._has_seen_cancel = seen
        if errors := failed_compensations + cancellations + failures:
            raise errors[0]
        return results


class AsyncOperations:
    """The operations of an `async def` handler. Subclasses supply the steps' work."""

    def __init__(self, ctx: aj.DurableContext) -> None:
        self.ctx = ctx

    async def work(self, step: Step) -> str:
        raise NotImplementedError

    async def step(self, step: Step) -> str:
        if step.compensates:
            return await self.ctx.compensate(step.name, self.work, step)
        return await self.ctx.step(step.name, self.work, step)

    async def sleep(self, sleep: Sleep) -> None:
        await self.ctx.sleep(sleep.name, sleep.seconds)

    async def wait(self, wait: Wait) -> str | None:
        message: str | None = await self.ctx.wait_for(wait.name, str, wait.timeout)
        return message

    async def gather(self, blocks: Sequence[Block]) -> list[Any]:
        return await self.ctx.gather(*(interpret(block, self) for block in blocks))


@aj.job("model:child")
async def child(name: str) -> None:
    """Do nothing. The tests count the runs of this job."""
