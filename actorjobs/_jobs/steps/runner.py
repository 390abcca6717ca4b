"""Durable step execution, which records results so that later attempts can resume."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from inspect import isawaitable
from logging import Logger, LoggerAdapter
from typing import Any, NoReturn, Protocol, TypeAlias, TypeVar, cast

from actorjobs import _codec as codec
from actorjobs._codec.encryption import MISSING_KEY_DELAY, check_decrypted
from actorjobs._codec.lookalikes import find_ambiguity
from actorjobs._codec.redaction import Redactor
from actorjobs._jobs.dispatch.envelopes import Envelopes, shared_views
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._jobs.dispatch.routing import AcceptMany, current_step
from actorjobs._jobs.payloads import no_repr_fields
from actorjobs._jobs.steps.names import (
    ABANDONED,
    DISPATCH,
    SLEEP,
    TIMED_OUT,
    caught_key,
    check_step_name,
    is_wait,
    numbered_names,
    run_message,
    step_error_note,
    wait_key,
)
from actorjobs._jobs.steps.values import (
    decode_step,
    decode_step_error,
    dispatched_ids,
    encode_step_error,
    is_async,
    is_dispatch,
    return_codec,
    type_codec,
)
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._model.run import Accepted, CancelReason, Envelope, ErrorInfo, RunState, StepRecord, describe_state
from actorjobs._model.transaction import Transaction
from actorjobs.errors import (
    AttemptCanceled,
    EncryptionKeyMissing,
    Fail,
    InvalidOption,
    LeaseLost,
    ResultInvalid,
    RunFailed,
    Snooze,
)

R = TypeVar("R")

StepName: TypeAlias = str | tuple[str, ...]
"""A step name, or a tuple of the current name followed by the step's former names."""

SUSPEND_THRESHOLD = 1.0
"""The longest sleep, in seconds, that does not suspend the run.

A handler with concurrent branches (the asyncio tasks that it starts) is suspended once
all of them have been idle this long.
"""
YIELD_ITERATIONS = 10
"""The number of event loop iterations to yield so that other branches can run.

For example, a handler that has received one message gets the chance to cancel its other
waits before a second message is delivered.
"""
STEP_WARNING_THRESHOLD = 10_000
MAX_RECORDED_DISPATCHES = 1000
"""The limit on runs per recorded dispatch, and on dispatches before the first step."""


class StepOwner(Protocol):
    """The subset of `JobContext` that steps depend on."""

    run_id: str
    job: str
    tenant: str | None
    attempt: int
    failures: int
    cancel_reason: CancelReason | None

    @property
    def idempotency_key(self) -> str: ...

    @property
    def state(self) -> dict[str, Any]: ...

    @property
    def log(self) -> LoggerAdapter[Logger]: ...


class StepBackend(Protocol):
    """The storage and control operations that steps need from their attempt."""

    @property
    def is_cancelable(self) -> bool:
        """Whether the handler can be canceled, which a function in a thread cannot."""
        ...

    @property
    def is_replay(self) -> bool:
        """Whether the run is a replay of an earlier run."""
        ...

    async def load_steps(self) -> Mapping[str, StepRecord]: ...

    async def save_step(self, step: StepRecord) -> bool:
        """Save a record and return whether it was written.

        The write is rejected if another attempt owns the run, or if the record is for a
        wait whose message has already arrived.

        If `step.at` is set, the call updates an existing record. An update does not
        count as progress, so it does not reset the run's failure count.
        """
        ...

    async def save_step_in(self, step: StepRecord, tx: Transaction, /) -> bool: ...

    async def has_run(self, run_id: str, /) -> bool:
        """Return `True` if the run's dispatch has been committed."""
        ...

    def span(self, name: str, /) -> AbstractContextManager[object]:
        """Return a context manager that traces a step."""
        ...

    def now(self) -> datetime:
        """Return the current time according to the store's clock."""
        ...

    async def pause(self, seconds: float) -> None: ...

    def suspend(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        """End the attempt, resuming after `delay` seconds or on a message in `awaits`."""
        ...

    def lost(self) -> None:
        """Cancel the handler because another attempt owns the run."""
        ...


class AttemptSteps:
    """The state of the steps, sleeps, and waits of one attempt."""

    def __init__(self, ctx: StepOwner, backend: StepBackend) -> None:
        self._ctx = ctx
        self._backend = backend
        # A replay can start with records copied from the original run.
        self._records: Mapping[str, StepRecord] | None = {} if ctx.attempt == 1 and not backend.is_replay else None
        self._loading = asyncio.Lock()
        self._saving = asyncio.Lock()
        self._names: dict[str, Iterator[str]] = {}
        self._has_steps = False
        self._has_failed = False
        self._is_closed = False
        self._early_dispatches: list[tuple[StepRecord, str | None]] = []
        """The dispatches that were made before the first step and are not recorded yet.

        Each can include a run ID, which is used to detect a rolled-back dispatch.
        """
        self._unused: defaultdict[str, dict[str, str]] | None = None
        """Recorded dispatches that this attempt has not reached, by name and key."""
        self._keys: dict[str, Sequence[str]] = {}
        """The keys to look up for each record key that this attempt has used.

        The current key comes first, followed by the keys for the step's former names.
        """
        self._values: list[tuple[codec.TypeCodec | frozenset[str], str]] = []
        """Results and messages to redact, each with its codec or secret field names."""
        self._running: dict[str, codec.TypeCodec] = {}
        self.in_threads = 0
        """The number of steps that are running in threads."""
        self._in_tx: dict[str, tuple[str, Any]] = {}
        """The result and transaction of each step recorded with `record_step_in`."""
        self._failed: dict[str, _Failure] = {}
        self._abandoned: list[str] = []
        self._pending: set[str] = set()
        """The sleeps and waits that have not returned yet, even if they are ready."""
        self._completed_waits = 0
        """A counter of completed waits, which `_is_next` watches for changes."""
        self._starting = 0
        """The number of steps and waits that are about to start."""
        self._waits: dict[str, datetime | None] = {}
        """The deadline of each sleep or wait that is in progress."""
        self._is_idle = asyncio.Event()
        self._active_at = backend.now()
        self.last_progress_at: datetime | None = None
        """The time of the run's last progress. `max_elapsed` is measured from it."""

    # Steps

    def step(self, name: StepName, work: Callable[..., Any], args: Any, kwargs: Any) -> Awaitable[Any]:
        """Run a step, or return its recorded result. A `def` function runs in a thread."""
        with suppress(RuntimeError):  # There may be no running event loop.
            task = asyncio.current_task()
            if task is not None and task.get_name() not in (ancestors := _branches.get()):
                _branches.set((*ancestors, task.get_name()))  # Do this now, because another task may await the step.
        return self._step(name, work, args, kwargs)

    async def _step(self, name: StepName, work: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        call = partial(work, *args, **kwargs)
        if is_dispatch(work):
            return await self._named_dispatch(name, call)
        step = await self.begin(name, work)
        if step.is_recorded:
            return step.recorded_result()
        with step.running():
            try:
                value = await (call() if is_async(work) else self._run_in_thread(call))
                if isawaitable(value):  # For example, a lambda that calls a coroutine function.
                    value = await value
            except BaseException as error:
                await self.failed(step, error)
                raise
        return await self.end(step, value)

    async def _named_dispatch(self, name: StepName, dispatch: Callable[[], Awaitable[R]]) -> R:
        """Dispatch under a step name, without recording a separate step.

        The dispatch writes its own record, from which every attempt gets the handle.
        """
        self._has_steps = True
        token = current_step.set(self._step_key(name))
        try:
            return await dispatch()
        finally:
            current_step.reset(token)

    async def _run_in_thread(self, call: Callable[[], Any]) -> Any:
        self.in_threads += 1
        error = None
        try:
            value, error = await asyncio.to_thread(_call_capturing_error, call)
            if error is not None:
                raise error
            return value
        finally:
            self.in_threads -= 1
            del error  # Break the reference cycle between the traceback and this frame.

    async def begin(self, name: StepName, work: Callable[..., Any]) -> StartedStep:
        """Start the next step with this name, or load its record if it has finished."""
        try:
            returns = return_codec(work)
        except InvalidOption as error:
            raise InvalidOption(f"Invalid step {name!r}: {error}") from None
        key = self._step_key(name)
        record = await self._find_record(key)
        if record is None or not record.is_finished:
            await self._flush()
            self._check_active()
            self._running[key] = returns
            record = None
        elif record.error == ABANDONED:
            await self._wait_until_canceled()
        elif record.result is not None:
            self._values.append((returns, record.result))
        return StartedStep(key, record, returns, self._backend)

    async def failed(self, step: StartedStep, error: BaseException) -> None:
        """Track a step's error, so that it can be recorded if the handler catches it."""
        is_abandoned = isinstance(error, asyncio.CancelledError) and self._is_canceled_by_handler()
        if is_abandoned or (isinstance(error, Exception) and not isinstance(error, Snooze)):
            self._failed[step.key] = _Failure(step.key, error)
            with suppress(Exception):  # Some exceptions are frozen.
                error.add_note(step_error_note(step.key))
        self._mark_finished(step.key)

    def _is_canceled_by_handler(self) -> bool:
        """Return `True` if the handler caused the cancellation, as `asyncio.timeout` does."""
        return not self._is_closed and self._ctx.cancel_reason is None

    async def _wait_until_canceled(self) -> NoReturn:
        """Block until the handler cancels this step, as it did in an earlier attempt."""
        with self._prevent_suspend():
            while not self._is_closed:
                await self._backend.pause(SUSPEND_THRESHOLD)
        raise asyncio.CancelledError

    def _mark_finished(self, key: str) -> None:
        self._running.pop(key, None)
        self._active_at = self._backend.now()
        self._is_idle.set()

    async def end(self, step: StartedStep, value: Any) -> Any:
        """Record a step's result and return it as later attempts will decode it."""
        try:
            try:
                text = step.returns.encode(step.returns.conform(value))[1]
            except ResultInvalid as error:  # Fail the run, because a retry would repeat the work.
                failure = Fail(f"Step {step.key!r} completed, but its result cannot be stored: {error}")
                self._failed[step.key] = _Failure(step.key, failure)
                raise failure from None
            recorded, tx = self._in_tx.pop(step.key, (text, None))
            is_open = getattr(tx, "in_transaction", bool)()  # A second write would block on an open transaction.
            # Prefer the result from `record_step_in`, unless its transaction was rolled back.
            if recorded != text and (is_open or step.key in await self._load(again=True)):
                text = recorded
            if not is_open and not await self._save(StepRecord(name=step.key, result=text)):
                self._backend.lost()
        finally:
            self._mark_finished(step.key)
        self._values.append((step.returns, text))
        return step.returns.decode(text)

    async def accept(
        self, envelopes: Sequence[Envelope], accept: AcceptMany, tx: Transaction | None
    ) -> Sequence[Accepted]:
        """Dispatch envelopes once across attempts, if the handler uses steps.

        A dispatch before the first step is recorded together with that step. If the
        handler never runs a step, every attempt dispatches again.
        """
        if self._is_closed or not 0 < len(envelopes) <= MAX_RECORDED_DISPATCHES:
            return await accept(envelopes)
        records = await self._load()
        digest = _digest(envelopes)
        key = self._dispatch_key(shared_views(envelopes)[0], digest, records)
        recorded_ids = dispatched_ids(records[key].result) if key in records else []
        recorded = [Accepted(run_id=run_id, existing=True) for run_id in recorded_ids[: len(envelopes)]]
        if len(recorded) == len(envelopes):
            return recorded
        remaining = envelopes[len(recorded) :]
        if records or self._has_steps:
            await self._flush()
            self._check_active()
            if not isinstance(remaining, Envelopes):
                # The keys prevent duplicates if the process dies before the dispatch is recorded.
                remaining = [
                    self._with_key(envelope, f"{key}/{i}") for i, envelope in enumerate(remaining, len(recorded))
                ]
        accepted = [*recorded, *await accept(remaining)]
        await self._record_dispatch(key, [result.run_id for result in accepted], tx, digest)
        return accepted

    def _dispatch_key(self, first: Envelope, digest: str, records: Mapping[str, StepRecord]) -> str:
        """Return the key that an earlier attempt used for this dispatch, or a new key.

        Code between steps must be deterministic. A dispatch from such code therefore
        matches the next record for the same job even if the payload differs, for
        example because a deploy added a field. The content must match exactly if the
        dispatch is inside a step, follows a checkpoint, or has an idempotency key.
        """
        names = self._qualify(f"{DISPATCH}{first.job})")
        if self._unused is None:
            self._unused = defaultdict(dict)
            for record in records.values():
                if DISPATCH in record.name:
                    self._unused[record.name.partition("#")[0]][record.name] = record.result or ""
        step = current_step.get()
        may_differ = step in self._running or (not step and bool(self._ctx.state or first.idempotency_key))
        for candidate in (digest,) if may_differ else (digest, ""):
            for unused in map(self._unused.__getitem__, names):
                for key, text in unused.items():
                    if candidate in text:
                        del unused[key]
                        return key
        return next(key for key in self._names.setdefault(names[0], numbered_names(names[0])) if key not in records)

    def _with_key(self, envelope: Envelope, name: str) -> Envelope:
        """Add keys that make a dispatch idempotent.

        The child's `ctx.idempotency_key` stays the same if the parent run is replayed.
        """
        if envelope.idempotency_key is not None or (envelope.unique or {}).get("on_conflict") == "replace":
            return envelope
        digest = sha256(f"{self._ctx.job}/{self._ctx.tenant}/{self._ctx.idempotency_key}/{name}".encode()).hexdigest()
        keys = {
            "idempotency_key": f"{self._ctx.run_id}/{name}",
            "deduplication_key": envelope.deduplication_key or digest,
        }
        return envelope.model_copy(update={**keys, "on_failed_key": "return"})

    async def make_batch(self, kind: str, make: Callable[[str | None], Awaitable[str]]) -> str:
        """Create a batch, record it like a dispatch, and return its ID.

        `make` receives the ID that an earlier attempt recorded, if any.
        """
        key = self._next_key(f"{DISPATCH}batch {kind})")
        record = await self._find_record(key)
        recorded_id = None if record is None else dispatched_ids(record.result)[0]
        batch_id = await make(recorded_id)
        if recorded_id is None:
            await self._record_dispatch(key, [batch_id], None)
        return batch_id

    async def _record_dispatch(self, key: str, ids: Sequence[str], tx: Transaction | None, digest: str = "") -> None:
        """Record a dispatch now, or buffer it until the first step."""
        record = StepRecord(name=key, result=codec.encode({"ids": ids, "digest": digest}))
        if await self._load() or self._has_steps:
            if not await (self._save(record) if tx is None else self._backend.save_step_in(record, tx)):
                self._backend.lost()
        elif len(self._early_dispatches) <= MAX_RECORDED_DISPATCHES:
            self._early_dispatches.append((record, None if tx is None else ids[-1]))

    async def record_in(self, tx: Transaction, value: Any) -> None:
        """Record the running step's result in the caller's transaction."""
        key = current_step.get()
        if key not in self._running:
            raise InvalidOption("record_step_in() must be called inside a step.")
        returns = self._running[key]
        text = returns.encode(returns.conform(value))[1]
        if not await self._backend.save_step_in(StepRecord(name=key, result=text), tx):
            raise LeaseLost(f"Another attempt has already completed step {key!r}. Do not commit.")
        self._in_tx[key] = (text, tx)

    async def close(self, *, failed: bool) -> None:
        """Stop accepting steps after the handler has exited.

        If the handler failed, first wait for its concurrent steps, because their
        effects must be recorded.
        """
        self._has_failed = failed
        while failed and self._running:
            self._is_idle.clear()
            await self._is_idle.wait()
        self._is_closed = True
        if self._records and not failed and self._ctx.cancel_reason is None:
            used = {key for keys in self._keys.values() for key in keys}
            unused = [name for name in self._records if name not in used and set(name).isdisjoint("(/")]
            if unused:
                self._ctx.log.warning(
                    "Run %s has recorded steps that its handler no longer uses: %s. A renamed step runs again.",
                    self._ctx.run_id,
                    ", ".join(unused[:10]),
                )

    def redact(self, error: ErrorInfo) -> ErrorInfo:
        """Redact the secrets of step results and messages from an error."""
        for kind in {kind for kind, _ in self._values}:
            values: list[Any] = []
            for text in (text for value_kind, text in self._values if value_kind == kind):
                with suppress(ValueError):  # The record is corrupt, so the handler could not read it either.
                    values.append(codec.decode(text))
            names = kind if isinstance(kind, frozenset) else kind.secret_names | no_repr_fields(kind.annotation)
            error = Redactor(names, *values).recorded_error(error)
        return error

    # Sleeps and waits

    async def sleep(self, seconds: float, name: str) -> None:
        key = self._next_key(f"{SLEEP}{name})")
        self._pending.add(key)
        try:
            await self._wait(key, await self._begin_wait(key, seconds))
        finally:
            self._pending.discard(key)
            self._completed_waits += any(map(is_wait, self._pending))

    async def wait_for(self, name: str, kind: Any, seconds: float | None, *, declared: bool) -> Any:
        """Return the next message with this name, or `None` on timeout."""
        returns = type_codec(kind)
        record = await self._receive(self._next_key(wait_key(check_step_name(name))), seconds)
        if record is None:
            return None
        self._values.append((returns, record.result or "null"))
        value = decode_step(returns, record)
        # A declared message was already validated against this type by its sender.
        if not declared and (ambiguity := find_ambiguity(codec.decode(record.result or "null"), value, kind)):
            raise ResultInvalid(
                f"Message {name!r} is ambiguous: {ambiguity}. Wait for its exact class, give the members of the union "
                "a discriminator field, or declare the message with messages=."
            )
        return value

    async def _receive(self, key: str, seconds: float | None) -> StepRecord | None:
        self._pending.add(key)
        try:
            await self._load(again=True)  # The message may have been sent already.
            due = await self._begin_wait(key, seconds)
            if not await self._wait(key, due) and (await self._load())[key].error is None:
                late = StepRecord(name=key, error=TIMED_OUT, due_at=due)
                if not await self._save(late):
                    await self._load(again=True)  # The message arrived just before the timeout was saved.
        except asyncio.CancelledError:
            previous = (self._records or {}).get(key)
            if self._is_canceled_by_handler() and (previous is None or previous.error is None):
                self._abandoned.append(key)
            raise
        finally:
            self._pending.discard(key)
            self._completed_waits += 1
        record = (await self._load()).get(key)
        return None if record is None or record.result is None else record

    async def wait_for_run(self, run: RunHandle[R], seconds: float | None) -> R | None:
        """Return the result of another run or its replacement, or `None` on timeout.

        Raises:
            RunFailed: The run finished without succeeding.
        """
        run_id = run.id
        while True:
            name = wait_key(run_message(run_id))
            if run_id == self._ctx.run_id:
                raise InvalidOption(f"Run {run_id} cannot wait for itself.")
            if any(pending.partition("#")[0] == name for pending in self._pending):
                raise InvalidOption(
                    f"The handler is already waiting for run {run_id}. Reuse the result of the first wait."
                )
            key = self._next_key(name)
            await self._refresh_failed_wait(key, seconds)
            record = await self._receive(key, seconds)
            if record is None:
                return None
            outcome = _decode_outcome(record)
            if outcome["state"] == RunState.SUCCEEDED:
                if outcome["reason"] == RESULT_REJECTED:
                    raise ResultInvalid(f"Run {run_id} succeeded, but its result could not be stored. See its error.")
                self._values.append((run.hidden_fields, record.result or "null"))
                return run.decode_result(outcome["result"])
            if outcome["replayed_as"] is None:
                break
            run_id = outcome["replayed_as"]
            if record.due_at is not None:
                seconds = max(0.0, (record.due_at - self._backend.now()).total_seconds())
        cause = f": {outcome['reason']}" if outcome["reason"] else "."
        error = RunFailed(
            f"Run {run_id} {describe_state(outcome['state'])}{cause}", run_id=run_id, state=outcome["state"]
        )
        if caught_key(key) not in await self._load():
            self._failed[caught_key(key)] = _Failure(caught_key(key), error)
        raise error

    async def _refresh_failed_wait(self, key: str, seconds: float | None) -> None:
        """Reset a wait whose uncaught `RunFailed` ended an earlier attempt.

        The awaited run may have been retried or replayed since then.
        """
        records = await self._load()
        record = records.get(key)
        if record is None or record.result is None or caught_key(key) in records:
            return
        outcome = _decode_outcome(record)
        if outcome["state"] != RunState.SUCCEEDED and outcome["replayed_as"] is None:
            due = None if seconds is None else self._backend.now() + timedelta(seconds=seconds)
            if not await self._backend.save_step(replace(record, result=None, due_at=due)):
                self._backend.lost()

    async def _begin_wait(self, key: str, seconds: float | None) -> datetime | None:
        """Record a wait unless it is already recorded, and return its deadline."""
        if current_step.get():
            raise InvalidOption("A step cannot sleep or wait. Call sleep() and wait_for() between steps.")
        with self._prevent_suspend():
            await self._flush()
            record = (await self._load()).get(key)
            if record is not None:
                return record.due_at
            due = None if seconds is None else self._backend.now() + timedelta(seconds=seconds)
            if not await self._save(StepRecord(name=key, due_at=due)) and key not in await self._load(again=True):
                self._backend.lost()
            return due

    @contextmanager
    def _prevent_suspend(self) -> Generator[None]:
        """Keep the run from being suspended during the block."""
        self._starting += 1
        try:
            yield
        finally:
            self._starting -= 1

    async def _wait(self, key: str, due: datetime | None) -> bool:
        """Return `True` when the message arrives, or `False` at the deadline.

        Usually the run is suspended before either happens, and this does not return.
        """
        record = (await self._load()).get(key)
        if record is not None and record.error is not None:
            if record.error == TIMED_OUT:
                return False
            due = None  # An earlier attempt abandoned this wait. Block until the handler cancels it again.
        self._waits[key] = due
        try:
            while not self._is_closed:
                record = (await self._load()).get(key)
                if record is not None and record.result is not None:
                    if await self._is_next(key):
                        return True
                    continue  # Earlier messages are delivered first.
                remaining = math.inf if due is None else (due - self._backend.now()).total_seconds()
                if remaining <= 0:
                    if is_wait(key) or await self._is_next(key):
                        return False
                    continue
                if remaining > SUSPEND_THRESHOLD and await self._can_suspend():
                    if await self._save_caught(suspending=True):
                        continue
                    self._suspend()
                await self._backend.pause(min(remaining, SUSPEND_THRESHOLD))  # Another branch may keep the run active.
                if is_wait(key):
                    await self._load(again=True)
            raise asyncio.CancelledError  # The handler exited and left this task running.
        finally:
            del self._waits[key]

    async def _is_next(self, key: str) -> bool:
        """Return `True` if this wait or sleep is the earliest of those that are ready.

        Waits complete one at a time, so that every attempt sees the same order. Sleeps
        are not ordered relative to each other.
        """
        iterations = 0
        completed = self._completed_waits
        while iterations < YIELD_ITERATIONS:
            await asyncio.sleep(0)
            iterations = iterations + 1 if completed == self._completed_waits else 0
            completed = self._completed_waits
        records = await self._load()
        now = self._backend.now()
        ready: list[tuple[datetime, str]] = []
        for name in self._pending:
            step = records.get(name)
            if step is not None and step.result is not None:
                ready.append((step.at or now, name))
            elif not is_wait(name) and (name == key or is_wait(key)):
                due = self._waits.get(name) or (step and step.due_at)
                if due and due <= now:
                    ready.append((due, name))
        # The list can be empty if the message has moved to another wait.
        return bool(ready) and min(ready)[1] == key

    async def _can_suspend(self) -> bool:
        """Return `True` if no other branch of the handler is active.

        The main task can suspend immediately. Any other task must first wait until the
        handler has been idle for `SUSPEND_THRESHOLD` seconds.
        """
        for _ in range(YIELD_ITERATIONS):  # Other branches may be about to start or resume.
            await asyncio.sleep(0)
        now = self._backend.now()
        is_quiet = self._is_main() or (now - self._active_at).total_seconds() >= SUSPEND_THRESHOLD
        is_due = any(due is not None and due <= now for due in self._waits.values())
        return is_quiet and not (is_due or self._running or self._starting)

    def _suspend(self) -> None:
        """Suspend the run until its earliest deadline or an awaited message."""
        due = min((due for due in self._waits.values() if due is not None), default=None)
        delay = None if due is None else max((due - self._backend.now()).total_seconds(), 0.0)
        self._backend.suspend(delay, tuple(filter(is_wait, self._waits)))
        if not self._backend.is_cancelable:
            raise AttemptCanceled(CancelReason.SUSPENDED)

    def _is_main(self) -> bool:
        """Return `True` in the handler's main task, and `False` in tasks it started."""
        task = asyncio.current_task()
        return not self._backend.is_cancelable or (task is not None and task.get_name() == self._ctx.run_id)

    # Records

    def _step_key(self, name: StepName) -> str:
        name, *former_names = (name,) if isinstance(name, str) else name
        return self._next_key(check_step_name(name), *former_names)

    def _next_key(self, current_name: str, *former_names: str) -> str:
        """Return the next key for a name, and remember the keys of its former names."""
        names = self._qualify(current_name, *former_names)
        name = names[0]
        if self._running and any(key.partition("#")[0] == name for key in self._running):
            raise InvalidOption(
                f"Two steps named {name!r} are running concurrently. "
                f"Give each a unique name, such as f'{name}:{{order.id}}'."
            )
        key = next(self._names.setdefault(name, numbered_names(name)))
        self._keys[key] = names if key == name else [alias + key.removeprefix(name) for alias in names]
        return key

    def _qualify(self, *names: str) -> Sequence[str]:
        """Prefix names with each name of the enclosing step, current name first."""
        if self._ctx.cancel_reason is CancelReason.SUSPENDED:  # The handler caught the suspension and continued.
            raise self._suspension_error()
        self._check_active()
        outer = current_step.get()
        return [f"{prefix}/{name}" for prefix in self._keys.get(outer, (outer,)) for name in names] if outer else names

    async def _find_record(self, key: str) -> StepRecord | None:
        """Return an earlier attempt's record under this key or a former key."""
        return next(filter(None, map((await self._load()).get, self._keys[key])), None)

    def _check_active(self) -> None:
        """Cancel a task that outlived the handler. The next attempt will do its work."""
        has_ended = self._has_failed or (self._is_closed and self._ctx.cancel_reason is not None)
        if has_ended and (self._is_closed or current_step.get() not in self._running):
            raise asyncio.CancelledError

    async def _load(self, *, again: bool = False) -> Mapping[str, StepRecord]:
        if self._records is None or again:
            async with self._loading:
                if self._records is None or again:
                    self._records = self._check_decrypted(await self._backend.load_steps())
                    now = self._backend.now()
                    times = [
                        time
                        for record in self._records.values()
                        for time in (record.at, record.due_at)
                        if time is not None
                    ]
                    self.last_progress_at = max((time for time in times if time <= now), default=self.last_progress_at)
                    if len(self._records) >= STEP_WARNING_THRESHOLD:
                        self._ctx.log.warning(
                            "Run %s has %d steps and reloads all of them whenever it resumes. "
                            "Use Snooze and ctx.checkpoint() instead.",
                            self._ctx.run_id,
                            len(self._records),
                        )
        return self._records

    def _check_decrypted(self, records: Mapping[str, StepRecord]) -> Mapping[str, StepRecord]:
        """Return the records, or suspend the run if an encryption key is missing.

        Raising an ordinary error would let the handler mistake it for a failed step.
        """
        try:
            check_decrypted(*(text for record in records.values() for text in (record.result, record.error)))
        except EncryptionKeyMissing as error:
            self._ctx.log.error("Postponing run %s because a step cannot be decrypted: %s", self._ctx.run_id, error)
            self._backend.suspend(MISSING_KEY_DELAY, ())
            raise self._suspension_error() from None
        return records

    def _suspension_error(self) -> BaseException:
        """Return the exception that unwinds the handler of a suspended run."""
        return asyncio.CancelledError() if self._backend.is_cancelable else AttemptCanceled(CancelReason.SUSPENDED)

    async def _save(self, step: StepRecord) -> bool:
        self._ctx.failures = 0
        self.last_progress_at = self._backend.now()
        return await self._backend.save_step(step)

    async def _flush(self) -> None:
        """Record early dispatches, abandoned waits, and caught errors before continuing."""
        self._has_steps = True
        if not (self._pending or self._early_dispatches or self._abandoned or self._failed):
            return
        with self._prevent_suspend():
            # Yield, so that tasks that the handler has just canceled can process their cancellation.
            for _ in range(YIELD_ITERATIONS if self._pending else 0):
                await asyncio.sleep(0)
        if len(self._early_dispatches) > MAX_RECORDED_DISPATCHES:
            raise InvalidOption(
                f"The handler dispatched more than {MAX_RECORDED_DISPATCHES} times before its first step. "
                "Move the dispatches into a step."
            )
        while self._early_dispatches:
            record, unconfirmed_run_id = self._early_dispatches.pop(0)
            if unconfirmed_run_id is None or await self._backend.has_run(unconfirmed_run_id):
                await self._save(record)
        if self._abandoned:
            async with self._saving:  # Messages move to later waits, so no branch may continue with stale records.
                while self._abandoned:
                    await self._save(StepRecord(name=self._abandoned[0], error=ABANDONED))
                    await self._load(again=True)
                    del self._abandoned[0]
        await self._save_caught()

    async def _save_caught(self, *, suspending: bool = False) -> bool:
        """Record the step errors that the handler caught. Return whether any exist."""
        if not self._failed:
            return False
        is_main = self._is_main()
        with self._prevent_suspend():
            async with self._saving:  # Other branches must not continue until every error is recorded.
                failures = list(self._failed.values())
                failures = [
                    failure for failure in failures if failure.was_caught(is_main=is_main, suspending=suspending)
                ]
                for failure in failures:
                    await self._save(StepRecord(name=failure.key, error=encode_step_error(failure.error)))
                    self._failed.pop(failure.key, None)
        return bool(failures)


_branches: ContextVar[tuple[str, ...]] = ContextVar("actorjobs_branches", default=())
"""The names of the tasks that have started a step.

Only the current task and its ancestors (the tasks that led to its creation) are listed.
"""


_failed_keys: ContextVar[tuple[str, ...]] = ContextVar("actorjobs_failures", default=())
"""The keys of the steps that failed in the current task.

A new task inherits the keys that its parent task had when it was created.
"""


class _Failure:
    """A step's error and the task in which it was raised."""

    def __init__(self, key: str, error: BaseException) -> None:
        self.key = key
        self.error = error
        self._task = asyncio.current_task()
        self._branches = _branches.get()
        _failed_keys.set((*_failed_keys.get(), key))

    def was_caught(self, *, is_main: bool, suspending: bool) -> bool:
        """Return `True` if the handler is continuing despite this error.

        That is the case if the error was raised in the current task or an ancestor, or
        if the failed task has finished and its outcome was retrieved by a branch that
        is continuing. When the run is being suspended, a failed task that is still
        running also counts as continuing.
        """
        task = asyncio.current_task()
        if task is None or self._task is None or self.key in _failed_keys.get():
            return True
        if not self._task.done():
            return suspending
        if getattr(self._task, "_log_traceback", False):
            return False  # The task's exception has not been retrieved.
        if self._task.cancelled():
            return suspending or is_main or task.get_name() in self._branches
        return self._task.exception() is None or (not suspending and (is_main or task.get_name() in self._branches))


def _digest(envelopes: Sequence[Envelope]) -> str:
    """Return a digest that identifies a dispatch across attempts."""
    if isinstance(envelopes, Envelopes):
        work: Any = [envelopes.shared.tenant, *(payload for _, payload, _ in envelopes.entries)]
    else:
        work = [
            (envelope.job, envelope.tenant, envelope.idempotency_key or (envelope.payload, envelope.constructor_args))
            for envelope in envelopes
        ]
    return sha256(repr(work).encode()).hexdigest()[:32]


class StartedStep:
    """A step that either has a record from an earlier attempt or still has to run."""

    def __init__(self, key: str, record: StepRecord | None, returns: codec.TypeCodec, backend: StepBackend) -> None:
        self.key = key
        self._record = record
        self.returns = returns
        self._backend = backend

    @property
    def is_recorded(self) -> bool:
        return self._record is not None

    def recorded_result(self) -> Any:
        """Return the recorded result, or raise the recorded error."""
        assert self._record is not None
        if self._record.error is not None:
            raise decode_step_error(self._record)
        return decode_step(self.returns, self._record)

    @contextmanager
    def running(self) -> Generator[None]:
        token = current_step.set(self.key)
        try:
            with self._backend.span(self.key):
                yield
        finally:
            current_step.reset(token)


def _decode_outcome(record: StepRecord) -> dict[str, Any]:
    """Decode an awaited run's outcome, as written by `notify_parents`."""
    return cast("dict[str, Any]", codec.decode(record.result or "null"))


def _call_capturing_error(call: Callable[[], Any]) -> tuple[Any, Exception | None]:
    """Call a function and return `(result, None)` or `(None, error)`.

    asyncio replaces a `TimeoutError` raised in a thread with a new exception, which
    loses the traceback. Returning the error as a value preserves it.
    """
    try:
        return call(), None
    except Exception as error:
        return None, error
