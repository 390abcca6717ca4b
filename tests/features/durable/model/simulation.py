"""Run a program through the real journal, with a simulated store and worker.

An await point comes before and after each store call and each effect. A simulation
interrupts the run at chosen points, and compares what happens with the reference.
"""

from __future__ import annotations

import asyncio
import selectors
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from random import Random
from typing import Any, TypeVar

import orjson

import actorjobs as aj
from actorjobs._jobs.dispatch.request import DispatchRequest
from actorjobs._jobs.dispatch.routing import with_step_key
from actorjobs._jobs.durable.backend import Expiry
from actorjobs._jobs.durable.context import attach_journal
from actorjobs._jobs.durable.journal import CANCELED, DONE, FAILED, PENDING, JournalOptions
from actorjobs._jobs.handler.context import ContextInternals, Signal
from actorjobs._model import durable as model
from actorjobs._model.durable import Entry, Snapshot, StepKind, WaitResult
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult, Pause, PauseResult
from actorjobs._model.run import CancelReason
from actorjobs._runtime.inline.perform import LocalBackend
from actorjobs._support.clock import Timer
from tests.features.durable.model.programs import (
    EARLY,
    RETRY,
    AsyncOperations,
    Block,
    Reference,
    Sleep,
    Step,
    Wait,
    child,
    interpret,
    walk,
)

R = TypeVar("R")

START = datetime(2030, 1, 1, tzinfo=UTC)
STEP_TIMEOUT = 6
MAX_SECONDS = 10_000
MAX_ATTEMPTS = 500
MAX_LATENESS = 3
"""The seconds by which polling and latency can delay a sleep or wait."""


class Interruption(StrEnum):
    """An event that disturbs a run.

    Attributes:
        KILL: The worker dies, and nothing that it does afterward has any effect.
        SHUTDOWN: The grace period ends, and the handler is canceled.
        DRAIN: The worker starts to shut down, and running steps can finish.
        CANCEL: An operator cancels the run.
        ZOMBIE: Another worker takes over, and the attempt continues without knowing.
        RELEASE: A shutdown, after which workers run another version of the program.
    """

    KILL = "kill"
    SHUTDOWN = "shutdown"
    DRAIN = "drain"
    CANCEL = "cancel"
    ZOMBIE = "zombie"
    RELEASE = "release"


class Violation(AssertionError):
    """A run has broken a rule or differs from the reference."""


class _Stuck(Exception):
    """No timer is due within `MAX_SECONDS`."""


class _Selector(selectors.SelectSelector):
    elapsed = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None or self.elapsed + timeout > MAX_SECONDS:
            raise _Stuck
        self.elapsed += timeout
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that jumps to its next timer instead of waiting."""

    def __init__(self) -> None:
        self._virtual = _Selector()
        super().__init__(self._virtual)

    def time(self) -> float:
        return self._virtual.elapsed


class Simulation:
    """One run of a program: its stored state, its attempts, and its effects."""

    def __init__(
        self, program: Block, plan: Mapping[int, Interruption], *, seed: int = 0, released: Block = ()
    ) -> None:
        """Create a simulation.

        Args:
            program: The program to run.
            plan: The interruptions, by the number of the await point.
            seed: The seed of the latencies.
            released: The program to run after `Interruption.RELEASE`.
        """
        self.program = program
        self.plan = plan
        self.rng = Random(seed)
        self.loop = _VirtualLoop()
        self.points = 0
        self.violations: list[str] = []
        self.entries: dict[str, Entry] = {}
        self.inbox: dict[str, datetime] = {}
        """The time at which each message was sent, by the name of its wait's entry."""
        self.is_cancel_requested = False
        self.owner: _Attempt | None = None
        self.effects = Counter[str]()
        self.cut_off = Counter[str]()
        """The number of each step's tries whose outcome an interruption has lost."""
        self.children = defaultdict[str, set[str | None]](set)
        self.keys: dict[str, str] = {}
        self.after_cancel: set[str] = set()
        """The operations that went ahead in an attempt that knew of the cancellation."""
        self._has_bypassed = False
        """Whether the last attempt has left out a step or wait that the release added."""
        self._was_refused = False
        self._first_program = program
        self._released = released
        self._nodes = {node.name: node for node in walk(program + released)}
        self._changed = asyncio.Event()

    def run(self) -> int:
        """Run the program to its end, and return the number of await points.

        Raises:
            Violation: The run has broken a rule or differs from the reference.
        """
        self.loop.set_exception_handler(lambda _, context: self.violations.append(f"The loop reported {context}"))
        try:
            self._compare(self.loop.run_until_complete(self._run_attempts()))
        except _Stuck:
            self.violations.append("The run never ends")
        finally:
            while tasks := asyncio.all_tasks(self.loop):
                for task in tasks:
                    task.cancel()
                self.loop.call_soon(self.loop.stop)
                self.loop.run_forever()
            self.loop.close()
        if self.violations:
            journal = [(entry.name, entry.state) for entry in self.entries.values()]
            summary = ". ".join(dict.fromkeys(self.violations))
            raise Violation(f"{summary}.\nPlan: {self.plan}\nProgram: {self.program}\nJournal: {journal}")
        return self.points

    def check(self, condition: object, violation: str) -> None:
        if not condition:
            self.violations.append(violation)

    def now(self) -> datetime:
        return START + timedelta(seconds=self.loop.time())

    async def point(self) -> None:
        self.points += 1
        if (interruption := self.plan.get(self.points)) is not None:
            self._interrupt(interruption)
        await asyncio.sleep(self.rng.choice((0, 0, 0.01, 0.2)))

    def _interrupt(self, interruption: Interruption) -> None:
        attempt = self.owner
        if interruption is Interruption.RELEASE:
            self.program = self._released
        self.is_cancel_requested |= interruption is Interruption.CANCEL
        self._changed.set()
        if attempt is None:
            return
        match interruption:
            case Interruption.CANCEL if self.rng.random() < 0.3:  # The request reaches the worker with a later poll.
                self.loop.call_later(0.5, attempt.notify, Signal.CANCEL)
            case Interruption.CANCEL:
                attempt.notify(Signal.CANCEL)
            case Interruption.DRAIN:
                attempt.notify(Signal.DRAIN)
            case Interruption.SHUTDOWN | Interruption.RELEASE:
                self.cut_off.update(attempt.running)
                attempt.interrupt(CancelReason.SHUTDOWN)
            case Interruption.KILL | Interruption.ZOMBIE:
                self.cut_off.update(attempt.running)
                self.owner = None
                if interruption is Interruption.KILL:
                    attempt.is_dead = True
                    attempt.interrupt(CancelReason.LOST)

    def store(self, entry: Entry) -> None:
        """Write an entry, and schedule the message of a new wait."""
        node = self._nodes[entry.name.removeprefix("sleep(").removeprefix("wait_for(").removesuffix(")")]
        if isinstance(node, Wait) and entry.name not in self.entries and node.delay not in (None, EARLY):
            self.loop.call_later(node.delay or 0, self._send, entry.name)
        if isinstance(node, Sleep | Wait) and entry.state == DONE and entry.started_at is not None:
            elapsed = (self.now() - entry.started_at).total_seconds()
            due = node.seconds if isinstance(node, Sleep) else node.delay if entry.source else node.timeout
            self.check(elapsed > (due or 0) - 0.001, f"{entry.name} ended early")
            self.check(self.plan or elapsed < max(due or 0, 0) + MAX_LATENESS, f"{entry.name} ended late")
        self.entries[entry.name] = entry

    def _send(self, name: str) -> None:
        self.inbox[name] = self.now()
        self._changed.set()
        if self.owner is not None and self.rng.random() < 0.5:  # Only a sender in the same process can signal.
            self.owner.notify(Signal.MESSAGE)

    async def _run_attempts(self) -> AttemptResult | BaseException:
        for node in self._nodes.values():
            if isinstance(node, Wait) and node.delay == EARLY:
                self._send(f"wait_for({node.name})")
        for number in range(1, MAX_ATTEMPTS):
            attempt = self.owner = _Attempt(self, number)
            attempt.task.add_done_callback(lambda _: self._changed.set())
            while self.owner is attempt and not attempt.task.done():
                await self._next_change()
            if self.owner is not attempt:
                await asyncio.sleep(self.rng.choice((0, 1, 30)))
                continue
            self.owner = None
            self._has_bypassed = bool(attempt.journal.position.bypassed - {StepKind.SLEEP})
            self._was_refused = attempt.journal.refusal is not None
            result = attempt.journal.conclude(attempt.task.result())
            if isinstance(result, AttemptResult) and result.suspension is not None:
                await self._stay_suspended(result.delay or 0, result.suspension.awaits, result.suspension.knows_cancel)
            elif not (
                isinstance(result, asyncio.CancelledError) and attempt.ctx.cancel_reason is CancelReason.SHUTDOWN
            ):
                return result
        raise _Stuck

    async def _next_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _stay_suspended(self, delay: float, awaits: Sequence[str], knows_cancel: bool) -> None:
        due_at = self.loop.time() + delay
        await self.point()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(due_at):
                while self.inbox.keys().isdisjoint(awaits) and self.is_cancel_requested == knows_cancel:
                    await self._next_change()
        await asyncio.sleep(self.rng.choice((0, 0, 30)) if self.plan else 0)  # The queue may have a backlog.

    def _ending(self, result: AttemptResult | BaseException) -> tuple[object, Any]:
        match result:
            case aj.Cancel():
                return aj.RunState.CANCELED, None
            case AttemptResult(outcome=aj.types.Outcome.SUCCEEDED):
                return aj.RunState.SUCCEEDED, result.value.value
            case AttemptResult(permanent=True, error=aj.types.ErrorInfo(name="StepFailed", message=message)):
                failed = (name for name, entry in self.entries.items() if entry.state == FAILED)
                return aj.RunState.DEAD_LETTERED, next((name for name in failed if repr(name) in message), message)
            case _:
                return "an unexpected result", result

    def _is_cut_short(self, result: AttemptResult | BaseException) -> bool:
        """Return whether a release has met a run that was canceled or compensating, and must not continue."""
        if self.program is self._first_program:
            return False
        match result:
            case AttemptResult(error=aj.types.ErrorInfo(name="NotDurable", message=message)):
                return "compensate" in message
            case AttemptResult(outcome=aj.types.Outcome.SUCCEEDED):
                return self._has_bypassed and self.is_cancel_requested
            case _:
                return self._has_bypassed or self._was_refused

    def _has_interrupted_cleanup(self, result: AttemptResult | BaseException) -> bool:
        """Return whether a run with a completed step was refused its cancellation while handling a failure."""
        match result:
            case AttemptResult(error=aj.types.ErrorInfo(name="NotDurable", message=message)):
                entries = self.entries.values()
                failed = [entry.name for entry in entries if entry.state == FAILED]
                names_failure = any(f"handling the failure of {name!r}" in message for name in failed)
                return names_failure and any(entry.kind == StepKind.STEP and entry.state == DONE for entry in entries)
            case _:
                return False

    def _compare(self, result: AttemptResult | BaseException) -> None:
        canceled = {name for name, entry in self.entries.items() if entry.state == CANCELED}
        reference = Reference(self.program, canceled)
        ending = self._ending(result)
        check = self.check
        check(self.is_cancel_requested or not canceled, "An operation was canceled without a request")
        for name, times in self.effects.items():
            check(times <= 1 + self.cut_off[name], f"The effect of {name} happened {times} times")
        if self._is_cut_short(result):
            return
        is_rolled_back = self.is_cancel_requested and reference.may_end_canceled() and ending[0] is aj.RunState.CANCELED
        awaits_operator = reference.ending[0] is aj.RunState.CANCELED and self._has_interrupted_cleanup(result)
        is_expected = is_rolled_back or awaits_operator or ending == reference.ending
        check(is_expected, f"Expected {reference.ending}, got {ending}")
        for name in reference.effects:
            check(self.effects[name], f"The effect of {name} is missing")
        for name in reference.children.union(self.children):
            check(len(self.children[name]) == 1, f"{name} dispatched {len(self.children[name])} runs")
        if self.program is self._first_program and Interruption.RELEASE not in self.plan.values():
            for name in self.effects.keys() - reference.effects:
                check(False, f"The handler never learned of the effect of {name}")
            check(not reference.canceled_again, f"A branch was canceled again at {reference.canceled_again}")
            check(canceled.isdisjoint(reference.shielded), "A compensation was canceled")
            if len(self.plan) == 1:  # After a crash, a step that may have started is finished first.
                missed = (self.after_cancel & reference.before_cancel) - reference.shielded - reference.in_rollback
                check(not missed, f"The cancellation was not delivered at {missed}")


class _Context(aj.DurableContext):
    """A context whose dispatches go to the simulated store."""

    simulated: _Attempt

    async def _send(self, request: DispatchRequest[R]) -> aj.RunHandle[R]:
        envelope = with_step_key(request.envelope)
        simulation = self.simulated.simulation
        await simulation.point()
        if not self.simulated.is_dead:
            simulation.children[envelope.payload["name"]].add(envelope.idempotency_key or envelope.id)
        await simulation.point()
        return aj.RunHandle(envelope.id, job=envelope.job, decode=request.decode)


class _Operations(AsyncOperations):
    def __init__(self, attempt: _Attempt) -> None:
        super().__init__(attempt.ctx)
        self._attempt = attempt

    async def work(self, step: Step) -> str:
        simulation = self._attempt.simulation
        self._attempt.begin(step.name)
        await simulation.point()
        if step.dispatches:
            await self.ctx.dispatch(child, step.name)
        await asyncio.sleep(step.seconds)
        if self.ctx.step_failures < step.failures:
            await asyncio.sleep(2 * STEP_TIMEOUT if step.hangs else 0)
            raise ConnectionError(f"Step {step.name!r} failed.")
        if not self._attempt.is_dead:
            simulation.effects[step.name] += 1
        await simulation.point()
        return step.name


class _Attempt:
    """One attempt of the run, and its `JournalBackend`."""

    is_isolated = False
    is_in_memory = True

    def __init__(self, simulation: Simulation, number: int) -> None:
        self.simulation = simulation
        self.now: Callable[[], datetime] = simulation.now
        self.random = simulation.rng.random
        self.running: set[str] = set()
        """The steps that have begun a try whose outcome is not stored yet."""
        self.is_dead = False
        self._signals = {Signal.CANCEL} if simulation.is_cancel_requested else set[Signal]()
        self._is_fenced = False
        self.ctx = _Context(
            run_id="run",
            job="model:program",
            queue="default",
            attempt=number,
            failures=0,
            max_attempts=RETRY.attempts,
            tenant=None,
            traceparent=None,
            inserted_at=START,
            deadline=None,
            app=None,
            _internals=ContextInternals(LocalBackend(), "run"),
        )
        self.ctx.simulated = self
        self.journal = attach_journal(self.ctx, self, JournalOptions(None, RETRY, STEP_TIMEOUT, is_new=number == 1))
        self.task = asyncio.create_task(self._handle(simulation.program))

    async def _handle(self, program: Block) -> AttemptResult | BaseException:
        try:
            value = await self.journal.run(lambda: interpret(program, _Operations(self)))
        except BaseException as error:
            return error
        return AttemptResult(
            outcome=aj.types.Outcome.SUCCEEDED, value=Encoded(orjson.dumps(value, default=repr).decode())
        )

    def notify(self, signal: Signal) -> None:
        self._signals.add(signal)
        self.journal.notify(signal)

    def begin(self, name: str) -> None:
        """Check that a try of a step may begin, and track it."""
        simulation = self.simulation
        is_closed = self.ctx.cancel_reason is not None or Signal.DRAIN in self._signals or self._is_fenced
        simulation.check(not is_closed, f"{name} began behind the gate")
        key = self.ctx.idempotency_key
        simulation.check(simulation.keys.setdefault(name, key) == key, f"The idempotency key of {name} changed")
        self.running.add(name)
        if Signal.CANCEL in self._signals and name not in simulation.entries:  # A retry begins with a write.
            simulation.after_cancel.add(name)
        if simulation.owner is not self:
            simulation.cut_off[name] += 1
        elif (entry := simulation.entries.get(name)) is not None:
            simulation.check(entry.state == PENDING, f"{name} ran again after it was recorded")
            simulation.check(entry.due_at is None, f"{name} was retried without recording the start of the try")

    def interrupt(self, reason: CancelReason) -> None:
        if self.ctx.cancel_reason is None and not self.task.done():
            is_suspended = reason is CancelReason.SUSPENDED
            self.simulation.check(not (is_suspended and self.running), f"The run was suspended during {self.running}")
            self.ctx.cancel_reason = reason
            self.task.cancel()
            self.journal.notify(Signal.INTERRUPT)

    async def load(self) -> Snapshot:
        simulation = self.simulation
        await simulation.point()
        snapshot = Snapshot(list(simulation.entries.values()), {}, simulation.is_cancel_requested)
        await simulation.point()
        return snapshot

    async def save(self, entry: Entry) -> bool:
        simulation = self.simulation
        is_retry = entry.state == PENDING and entry.due_at is None
        if (is_retry or (entry.kind == StepKind.SLEEP and entry.state == DONE)) and Signal.CANCEL in self._signals:
            simulation.after_cancel.add(entry.name)
        await simulation.point()
        is_saved = simulation.owner is self
        if is_saved:
            stored = simulation.entries.get(entry.name)
            simulation.check(stored is None or stored.state == PENDING, f"The final entry {entry.name} was rewritten")
            if is_retry and stored is not None and stored.due_at is not None:
                is_due = stored.due_at < self.now() + timedelta(seconds=0.001)
                simulation.check(is_due, f"{entry.name} was retried before the end of its backoff")
            simulation.store(entry)
            self.running.discard(entry.name)
        await simulation.point()
        self._is_fenced |= not is_saved
        return is_saved

    async def set_roles(self, roles: Mapping[str, str | None]) -> bool:
        simulation = self.simulation
        await simulation.point()
        is_saved = simulation.owner is self
        if is_saved:
            simulation.entries |= {name: simulation.entries[name]._replace(role=role) for name, role in roles.items()}
        await simulation.point()
        self._is_fenced |= not is_saved
        return is_saved

    async def expect_crash(self, crash: Expiry) -> bool:
        raise AssertionError("Programs do not run in a child process.")

    async def pause_limit(self, pause: Pause) -> PauseResult:
        raise AssertionError("Programs have no limits.")

    async def wait(self, wait: model.Wait) -> WaitResult | None:
        simulation = self.simulation
        await simulation.point()
        result = None
        if simulation.owner is self:
            entry = wait.entry
            sent_at = simulation.inbox.get(entry.name)
            if not (wait.is_cancelable and simulation.is_cancel_requested):
                if sent_at is not None and (entry.due_at is None or sent_at <= entry.due_at):
                    entry = entry._replace(state=DONE, source=wait.messages[0], result=Encoded(f'"{wait.messages[0]}"'))
                elif wait.is_due:
                    entry = entry._replace(state=DONE)
            if entry.state == DONE and simulation.is_cancel_requested:
                simulation.after_cancel.add(entry.name)
            simulation.store(entry)
            result = WaitResult(entry, simulation.is_cancel_requested)
        await simulation.point()
        self._is_fenced |= result is None
        return result

    async def poll(self) -> Sequence[str]:
        return list(self.simulation.inbox)

    def watch(self, seconds: float, expire: Callable[[], Expiry]) -> Callable[[], object]:
        return self.call_later(seconds, lambda: self.simulation.violations.append("A step outlived its timeout")).cancel

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        return self.simulation.loop.call_later(seconds, callback)

    def skip(self, seconds: float | None) -> bool:
        return False

    def span(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()

    def start(self) -> None:
        """Do nothing, because the code between operations takes no time."""

    def replace_actor(self, *, force: bool) -> None:
        """Do nothing, because there is no pool."""

    async def save_in(self, entry: Entry, tx: object) -> bool:
        raise AssertionError("Programs do not use transactions.")

    async def reject(self, entry: Entry, reason: str) -> bool:
        raise AssertionError(f"A valid message was rejected: {reason}")
