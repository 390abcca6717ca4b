"""A `JobContext` without a runtime, for tests that call a handler directly."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, TypedDict, TypeVar

from actorjobs import _codec as codec
from actorjobs._jobs.context import C, JobContext
from actorjobs._jobs.dispatch.batch import Batch
from actorjobs._jobs.dispatch.request import DispatchRequest, RunHandle
from actorjobs._jobs.options.queue import Actor
from actorjobs._jobs.steps.names import GIVEN_UP, moved_on, numbered, run_message, wait_key
from actorjobs._jobs.steps.values import message_text
from actorjobs._model.run import Accepted, CancelReason, Envelope, StepRecord, new_id, new_traceparent
from actorjobs._tasks import run_apart
from actorjobs.errors import ContextMissing

R = TypeVar("R")


class FakeFields(TypedDict, total=False):
    """The fields of the attempt that a test can set. `state` is the last checkpoint. `messages` are those that
    `ctx.wait_for` returns, by name, and `results` what the runs return that the handler dispatches, by job."""

    run_id: str
    job: str
    queue: str
    attempt: int
    failures: int
    max_attempts: int
    tenant: str | None
    traceparent: str | None
    deadline: datetime | None
    idempotency_key: str | None
    meta: dict[str, Any]
    state: dict[str, Any]
    cancel_reason: CancelReason | None
    actor: Actor | None
    batch: Batch | None
    messages: Mapping[str, Sequence[Any]]
    results: Mapping[str, Sequence[Any]]


class LocalSteps:
    """Steps without a record. Sleeping takes no time. `messages` has those that the handler gets, by name."""

    is_cancelable = True
    is_replay = False

    def __init__(self, messages: Mapping[str, Sequence[Any]] | None = None) -> None:
        self.done: dict[str, StepRecord] = {}
        self._time = datetime.now(UTC)
        for name, values in (messages or {}).items():
            for key, value in zip(numbered(wait_key(name)), values, strict=False):
                self.done[key] = StepRecord(name=key, result=message_text(value), at=self._time)

    def tell_end(self, run_id: str, result: Any) -> None:
        """Another run has succeeded with this result."""
        key, end = wait_key(run_message(run_id)), {"state": "succeeded", "result": result, "replayed_as": None}
        self.done[key] = StepRecord(name=key, result=codec.encode(end), at=self._time)

    async def load_steps(self) -> Mapping[str, StepRecord]:
        return self.done

    async def save_step(self, step: StepRecord) -> bool:
        for old, new in moved_on(self.done, step.name) if step.error == GIVEN_UP else ():
            self.done[new] = replace(self.done.pop(old), name=new)
        is_free = step.name not in self.done or self.done[step.name].result is None
        if is_free:
            self.done[step.name] = step
        return is_free

    async def save_step_in(self, step: StepRecord, _tx: Any) -> bool:
        return await self.save_step(step)

    async def has_run(self, _run_id: str) -> bool:
        return True

    def span(self, _name: str) -> AbstractContextManager[object]:
        return nullcontext()

    def now(self) -> datetime:
        return self._time

    async def pause(self, seconds: float) -> None:
        self._time += timedelta(seconds=seconds)

    def fall_asleep(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        if delay is None:
            names = ", ".join(awaits)
            raise ContextMissing(f"the handler waits for ever at {names}: give it a message, or a timeout")
        self._time += timedelta(seconds=delay)

    def lost(self) -> None:
        """There is no other attempt."""


class FakeContext(JobContext[C]):
    """Records what the handler does in `progresses`, `checkpoints`, `dispatches`, `steps_done`, and `completions`: the
    results given to `complete_in`. Sleeping takes no time."""

    __slots__ = ("_local", "_results", "checkpoints", "completions", "dispatches", "progresses")

    def __init__(self, app: C, fields: FakeFields) -> None:
        unknown = set(fields) - set(FakeFields.__annotations__)
        if unknown:
            raise TypeError(f"JobContext.fake() has no field {', '.join(sorted(unknown))}")
        state = fields.get("state")
        run_id = fields.get("run_id") or new_id()
        super().__init__(
            run_id=run_id,
            job=fields.get("job", "fake:job"),
            queue=fields.get("queue", "default"),
            attempt=fields.get("attempt", 1),
            failures=fields.get("failures", 0),
            max_attempts=fields.get("max_attempts", 5),
            tenant=fields.get("tenant"),
            traceparent=fields.get("traceparent") or new_traceparent(),
            deadline=fields.get("deadline"),
            app=app,
            _link=self,
            _idempotency_key=fields.get("idempotency_key") or run_id,
            _meta=codec.encode(fields.get("meta", {})),
            _actor=fields.get("actor"),
            batch=fields.get("batch"),
            cancel_reason=fields.get("cancel_reason"),
            _checkpoint=codec.encode(state, what="state", limit=codec.LIMITS.checkpoint) if state else None,
        )
        self.progresses: list[tuple[float, str | None]] = []
        self.checkpoints: list[Mapping[str, Any]] = []
        self.dispatches: list[Envelope] = []
        self.completions: list[Any] = []
        self._local = LocalSteps(fields.get("messages"))
        self._results = {job: iter(results) for job, results in fields.get("results", {}).items()}

    def steps(self) -> LocalSteps:
        """Where steps are recorded."""
        return self._local

    @property
    def steps_done(self) -> Mapping[str, StepRecord]:
        """The steps, sleeps and messages by name."""
        return self._local.done

    async def save_progress(self, fraction: float, message: str | None) -> None:
        """Record a progress."""
        self.progresses.append((fraction, message))

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None:
        """Record a checkpoint."""
        self.checkpoints.append(state)

    async def complete_in(self, tx: Any, result: Any = None) -> None:
        """Record the result."""
        self.completions.append(result)

    def run_on_loop(self, make: Callable[[], Awaitable[Any]]) -> Any:
        """Run the coroutine to its end, on an event loop of its own: this thread may have one already."""
        return run_apart(make)

    async def _send(self, request: DispatchRequest[R]) -> RunHandle[R]:
        [answer] = await self._own_steps.accept([request.envelope], self._accept, None)
        return RunHandle(answer.run_id, job=request.envelope.job, decode=request.decode, existing=answer.existing)

    async def _accept(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        self.dispatches += envelopes
        for one in envelopes:
            for result in islice(self._results.get(one.job, iter(())), 1):
                self._local.tell_end(one.id, result)
        return [Accepted(run_id=one.id, existing=False) for one in envelopes]
