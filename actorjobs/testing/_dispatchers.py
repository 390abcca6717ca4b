"""Dispatchers that replace the runtime in tests."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from difflib import ndiff
from functools import partial
from types import TracebackType
from typing import Any, Self

from actorjobs._codec import decode, encode, truncate_error
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import Definition, definition_adapters
from actorjobs._jobs.dispatch.batch import BatchClient
from actorjobs._jobs.dispatch.request import DispatchMixin, RunHandle, build_request
from actorjobs._jobs.dispatch.routing import dispatching_through, with_step_key
from actorjobs._jobs.durable.journal import next_payload
from actorjobs._jobs.versions.links import merge_result
from actorjobs._model.run import (
    BLOCKED_UNTIL,
    Accepted,
    Attempt,
    Envelope,
    HistoryEntry,
    Outcome,
    Run,
    RunState,
    new_id,
    progress_report,
)
from actorjobs._model.streams import StreamEntry, parse_after, without_retracted
from actorjobs._model.transaction import Transaction, resolve_transaction
from actorjobs._runtime.inline.perform import perform_inline
from actorjobs._store.commit_hooks import after_transaction
from actorjobs._support.framework_hooks import find_open_transaction, find_sync_caller, share_test_transaction
from actorjobs._support.text import plural
from actorjobs._tasks import run_in_new_loop
from actorjobs.errors import (
    Cancel,
    ContinueAsNew,
    IdempotencyConflict,
    InvalidOption,
    NotDurable,
    ResultTimeout,
    RetryLater,
    RunCanceled,
    RunNotFound,
    Snooze,
)

OnError = Callable[[BaseException, str], None]
"""A callback that receives a handler's exception and the job name."""


class BaseDispatcher(DispatchMixin):
    """A context manager that captures the dispatches in its block as in-memory runs."""

    def __init__(self) -> None:
        self._streams: dict[str, list[StreamEntry]] = {}
        self._runs: dict[str, Run] = {}
        self._envelopes: dict[str, Envelope] = {}
        self._keys: dict[tuple[str | None, str, str], Envelope] = {}
        self._override: AbstractContextManager[None] | None = None

    def __enter__(self) -> Self:
        self._override = dispatching_through(self)
        self._override.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._override is not None:
            self._override.__exit__(kind, error, trace)

    @property
    def runs(self) -> Self:
        """The object that run handles read from, which is the dispatcher itself."""
        return self

    @property
    def batches(self) -> BatchClient:
        """A placeholder that raises `InvalidOption`, because batches need a runtime."""
        raise InvalidOption(f"{type(self).__name__} does not support batches. Use the job_harness fixture instead.")

    def _has_job(self, job: str) -> bool:
        """Return `True`, because a test dispatcher accepts any job."""
        return True

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        return await build_request(job, *args, **kwargs).send(self)

    async def _accept(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Accept an envelope, unless it repeats an earlier dispatch."""
        envelope = with_step_key(envelope)
        tx = None if tx is None else resolve_transaction(tx)
        existing = self._deduplicate(envelope)
        if existing is None:
            await self._process(envelope)
            if tx is None and (caller := find_sync_caller()):
                await caller.call_sync(partial(self._discard_on_rollback, None, envelope))
            else:
                self._discard_on_rollback(tx, envelope)
        return Accepted(run_id=existing or envelope.id, existing=existing is not None)

    async def _accept_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        """Accept several envelopes one at a time. Unlike a runtime, this is not atomic."""
        return [await self._accept(envelope, tx=tx) for envelope in envelopes]

    def _discard_on_rollback(self, tx: Transaction | None, envelope: Envelope) -> None:
        """Discard the dispatch if its transaction rolls back."""
        if tx is not None:
            after_transaction(tx, lambda is_committed: None if is_committed else self._discard(envelope))
        elif bridge := find_open_transaction():
            bridge.on_rollback(partial(self._discard, envelope))

    def _discard(self, envelope: Envelope) -> None:
        del self._runs[envelope.id], self._envelopes[envelope.id]
        self._keys = {key: first for key, first in self._keys.items() if first is not envelope}

    def _deduplicate(self, envelope: Envelope) -> str | None:
        """Return the ID of the run that the envelope repeats, or register it as new.

        Raises:
            IdempotencyConflict: The existing run has a different payload.
        """
        key = (envelope.tenant, envelope.job, envelope.idempotency_key or envelope.id)
        first = self._keys.setdefault(key, envelope)
        if first is envelope:
            self._envelopes[envelope.id] = envelope
            return None
        if (first.payload, first.constructor_args) != (envelope.payload, envelope.constructor_args):
            raise IdempotencyConflict(
                f"The idempotency key was already used for {envelope.job} with a different payload.", run_id=first.id
            )
        return first.id

    def _accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        raise NotImplementedError

    def _accept_many_sync(self, envelopes: Sequence[Envelope], tx: Transaction | None) -> Sequence[Accepted]:
        return [self._accept_sync(envelope, tx=tx) for envelope in envelopes]

    def _read_sync(self, run_id: str) -> tuple[Run, Sequence[Attempt]]:
        """Return a run and its attempt, if it has had one."""
        run = self._runs.get(run_id)
        if run is None:
            raise RunNotFound(f"Run {run_id} was not dispatched through this {type(self).__name__}.")
        return run, [_build_attempt(run)] if run.attempt else []

    async def _process(self, envelope: Envelope) -> None:
        raise NotImplementedError

    # `RunHandle` calls the following methods.

    async def get(self, run_id: str) -> Run:
        """Return a run that was dispatched through this dispatcher.

        Args:
            run_id: The ID of the run.

        Returns:
            The run in its current state.

        Raises:
            RunNotFound: The run was not dispatched through this dispatcher.
        """
        return self._read_sync(run_id)[0]

    async def wait(self, run_id: str, timeout: float | None) -> Run:
        """Return a finished run without waiting.

        Args:
            run_id: The ID of the run.
            timeout: Ignored, because an unfinished run will never be performed.

        Returns:
            The finished run.

        Raises:
            RunNotFound: The run was not dispatched through this dispatcher.
            ResultTimeout: The run has not finished.
        """
        run = await self.get(run_id)
        if run.finished_at is None:
            raise ResultTimeout(f"Run {run_id} was only recorded and will not be executed.")
        return run

    async def progress(self, run_id: str) -> Mapping[str, Any] | None:
        """Return the latest progress report of a run.

        Args:
            run_id: The ID of the run.

        Returns:
            The report, or `None` if the run has none.

        Raises:
            RunNotFound: The run was not dispatched through this dispatcher.
        """
        return progress_report(await self.get(run_id))

    async def read_stream(self, run_id: str, *, after: int | str | None = None) -> AsyncIterator[StreamEntry]:
        """Iterate over the stream of a run, without waiting for new entries.

        Args:
            run_id: The ID of the run.
            after: The ID of the last entry received, or `None` to read from the start.

        Yields:
            The entries that the handler has written.

        Raises:
            InvalidOption: `after` is not an entry ID.
            RunNotFound: The run was not dispatched through this dispatcher.
        """
        await self.get(run_id)
        entries = self._streams.get(run_id, [])
        start = parse_after(after)
        for entry in without_retracted(entries) if start is None else entries[start:]:
            yield entry

    async def events(self, run_id: str) -> AsyncIterator[HistoryEntry]:
        """Iterate over the history of a run.

        Args:
            run_id: The ID of the run.

        Yields:
            An `accepted` entry, and an entry for the terminal state if the run has
            finished.

        Raises:
            RunNotFound: The run was not dispatched through this dispatcher.
        """
        run = await self.get(run_id)
        yield HistoryEntry(at=run.inserted_at, event="accepted", state=RunState.QUEUED, attempt=0)
        if run.finished_at is not None:
            yield HistoryEntry(at=run.finished_at, event=run.state, state=run.state, attempt=run.attempt)

    async def cancel(
        self, run_id: str, *, reason: str | None = None, children: bool = False, force: bool = False
    ) -> Run:
        """Cancel a run unless it has already finished.

        Args:
            run_id: The ID of the run.
            reason: The reason to record.
            children: Whether to also cancel the runs that it has dispatched.
            force: Ignored, because no handler is left to compensate.

        Returns:
            The run in its resulting state.

        Raises:
            RunNotFound: The run was not dispatched through this dispatcher.
        """
        run = await self.get(run_id)
        if run.finished_at is None:
            run = replace(run, state=RunState.CANCELED, canceled_at=datetime.now(UTC), reason=reason)
            self._runs[run_id] = run
        for child in [other for other in self._runs.values() if other.parent == run_id] if children else ():
            await self.cancel(child.id, reason=reason, children=True)
        return run

    async def _replay_run(self, run_id: str, *, delay: Any = None, reason: str | None = None) -> str:
        """Dispatch a copy of a run under a new ID, without its idempotency key.

        Args:
            run_id: The ID of the original run.
            delay: The delay of the new run, in seconds.
            reason: Ignored.

        Returns:
            The ID of the new run.

        Raises:
            RunNotFound: The run was not dispatched through this dispatcher.
        """
        await self.get(run_id)
        changes = {"id": new_id(), "replay_of": run_id, "idempotency_key": None, "delay": delay, "run_at": None}
        return (await self._accept(self._envelopes[run_id].model_copy(update=changes))).run_id


class InlineDispatcher(BaseDispatcher):
    """A dispatcher that performs each run immediately in the calling process.

    It needs no database or worker. It ignores delays and never retries, so a run that
    raises `RetryLater`, `Snooze`, or `ContinueAsNew` stays in a waiting state. Durable
    steps are retried, and their sleeps and backoffs are skipped. To test retries,
    delays, messages, or batches, use `JobHarness`.

    Example:
        ```python
        with InlineDispatcher(app=services):
            handle = await send_welcome.dispatch(user_id=42)
            await handle.result()
        ```
    """

    def __init__(self, *, jobs: Iterable[Any] = (), app: Any = None, on_error: OnError | None = None) -> None:
        """Create an inline dispatcher.

        Args:
            jobs: Jobs that cannot be found by their import path, such as jobs defined
                inside a function. Module-level jobs are found automatically.
            app: The value of `ctx.app`.
            on_error: A callback that receives the exception and the job name when a
                handler fails. By default, the dispatch call raises the exception.
        """
        super().__init__()
        self._definitions = {definition.name: definition for definition in map(get_definition, jobs)}
        self._app = app
        self._on_error = on_error

    async def _process(self, envelope: Envelope) -> None:
        definition = self._find_definition(envelope)
        dependencies = [await self.get(after.id) for after in envelope.after]
        if any(run.state is not RunState.SUCCEEDED for run in dependencies):
            self._runs[envelope.id] = replace(
                _waiting_run(envelope), state=RunState.SCHEDULED, available_at=BLOCKED_UNTIL
            )
            return
        for after, run in zip(envelope.after, dependencies, strict=True):
            if after.input_fields is not None:
                text = merge_result(encode(envelope.payload), after.input_fields, encode(run.result))
                envelope = envelope.model_copy(update={"payload": decode(text)})
        self._runs[envelope.id] = replace(_attempted_run(envelope, RunState.RUNNING), completed_at=None)
        try:
            stream = self._streams[envelope.id] = []
            async with share_test_transaction():
                result = await perform_inline(definition, envelope, dispatcher=self, app=self._app, stream=stream)
        except Snooze as snooze:
            self._runs[envelope.id] = _waiting_run(envelope, wait=snooze.delay)
        except RetryLater as retry:
            waiting = _attempted_run(envelope, RunState.RETRYING, error=retry)
            due = waiting.inserted_at + timedelta(seconds=retry.delay)
            self._runs[envelope.id] = replace(waiting, available_at=due, failed_at=None)
        except ContinueAsNew as request:
            continued = _waiting_run(envelope.model_copy(update={"payload": next_payload(definition, request)}), wait=0)
            self._runs[envelope.id] = replace(continued, generation=2)
        except (Cancel, RunCanceled) as canceled:
            canceled_run = replace(_waiting_run(envelope), state=RunState.CANCELED, canceled_at=datetime.now(UTC))
            self._runs[envelope.id] = replace(canceled_run, attempt=1, reason=canceled.reason)
        except (Exception, NotDurable) as error:
            self._runs[envelope.id] = _attempted_run(envelope, RunState.DEAD_LETTERED, error=error)
            if self._on_error is None:
                raise
            self._on_error(error, envelope.job)
        else:
            self._runs[envelope.id] = _attempted_run(
                envelope, RunState.SUCCEEDED, result=_result_to_json(definition, result)
            )

    def _accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Perform an envelope from synchronous code, on a temporary event loop."""
        envelope = with_step_key(envelope)
        resolved = None if tx is None else resolve_transaction(tx)
        bridge = find_open_transaction()
        call = run_in_new_loop if bridge is None else bridge.call_async
        return call(lambda: self._accept(envelope, tx=resolved))

    def _find_definition(self, envelope: Envelope) -> Definition:
        """Find the envelope's job in `jobs`, or by its `script` in an imported module."""
        definition = self._definitions.get(envelope.job)
        if definition is not None:
            return definition
        module, _, path = (envelope.script or "").partition(":")
        value: Any = sys.modules.get(module)
        for name in path.split("."):
            value = getattr(value, name, None)
        try:
            return get_definition(value)
        except InvalidOption:
            raise InvalidOption(
                f"Cannot find job {envelope.job!r}. Register it with InlineDispatcher(jobs=[...])."
            ) from None


@dataclass(frozen=True, slots=True, kw_only=True)
class Dispatched:
    """A dispatch captured by `RecordingDispatcher`.

    Attributes:
        job: The job name.
        payload: The payload, as a JSON value.
        queue: The queue name.
        envelope: The full envelope, including the dispatch options.
    """

    job: str
    payload: Any
    queue: str
    envelope: Envelope


class RecordingDispatcher(BaseDispatcher):
    """A dispatcher that records dispatches without performing them.

    In pytest, the `recorded_jobs` fixture provides an active instance.

    Attributes:
        dispatches: The recorded dispatches, in order. A dispatch is removed if its
            transaction rolls back.

    Example:
        ```python
        with RecordingDispatcher() as recorded:
            await sign_up("ann@example.org")
        recorded.assert_dispatched(send_welcome, times=1)
        ```
    """

    def __init__(self) -> None:
        super().__init__()
        self.dispatches: list[Dispatched] = []

    async def _process(self, envelope: Envelope) -> None:
        self._record(envelope)

    def _accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Record an envelope from synchronous code."""
        envelope = with_step_key(envelope)
        tx = None if tx is None else resolve_transaction(tx)
        existing = self._deduplicate(envelope)
        if existing is None:
            self._record(envelope)
            self._discard_on_rollback(tx, envelope)
        return Accepted(run_id=existing or envelope.id, existing=existing is not None)

    def _record(self, envelope: Envelope) -> None:
        self._runs[envelope.id] = _waiting_run(envelope)
        self.dispatches.append(
            Dispatched(job=envelope.job, payload=envelope.payload, queue=envelope.queue, envelope=envelope)
        )

    def _discard(self, envelope: Envelope) -> None:
        super()._discard(envelope)
        self.dispatches[:] = [dispatch for dispatch in self.dispatches if dispatch.envelope is not envelope]

    def of(self, job: Any) -> Sequence[Dispatched]:
        """Return the recorded dispatches of one job.

        Args:
            job: The job or its name.

        Returns:
            The job's dispatches, in order.

        Raises:
            InvalidOption: `job` is not a job or a string.
        """
        name = job if isinstance(job, str) else _job_name(job)
        return [dispatched for dispatched in self.dispatches if dispatched.job == name]

    def assert_dispatched(
        self, job: Any, payload: Any = None, *, times: int | None = None, **options: Any
    ) -> Dispatched:
        """Assert that a job was dispatched.

        Args:
            job: The job or its name.
            payload: The expected payload, as a Pydantic model or a JSON value. By
                default, any payload matches.
            times: The exact number of matching dispatches. By default, at least one is
                required.
            **options: Expected values of `Envelope` fields, such as `queue` or `delay`.
                A `timedelta` is compared as seconds.

        Returns:
            The first matching dispatch, or a placeholder if `times` is 0.

        Raises:
            AssertionError: The number of matching dispatches is wrong. If none match,
                the message includes a diff against the job's last dispatch.
        """
        matches = [dispatch for dispatch in self.of(job) if _matches(dispatch.envelope, payload, options)]
        expected = f"{_job_name(job)!r}" + (f" with {payload!r}" if payload is not None else "")
        expected += f" and {options!r}" if options else ""
        if (times is not None and len(matches) != times) or (times is None and not matches):
            count = "at least once" if times is None else plural(times, "time")
            diff = _format_diff(self.of(job)[-1].envelope, payload, options) if not matches and self.of(job) else ""
            recorded = ", ".join(f"{dispatch.job} {dispatch.payload!r}" for dispatch in self.dispatches) or "none"
            raise AssertionError(
                f"Expected {expected} to be dispatched {count}, got {len(matches)}. "
                f"Recorded dispatches: {recorded}.{diff}"
            )
        return matches[0] if matches else Dispatched(job=_job_name(job), payload=None, queue="", envelope=_PLACEHOLDER)

    def assert_not_dispatched(self, job: Any) -> None:
        """Assert that a job was not dispatched.

        Args:
            job: The job or its name.

        Raises:
            AssertionError: The job was dispatched.
        """
        matches = self.of(job)
        if matches:
            first = matches[0].payload
            raise AssertionError(
                f"Expected {_job_name(job)!r} not to be dispatched, but it was dispatched "
                f"{plural(len(matches), 'time')}, first with {first!r}."
            )

    def assert_nothing_dispatched(self) -> None:
        """Assert that no job was dispatched.

        Raises:
            AssertionError: At least one dispatch was recorded.
        """
        if self.dispatches:
            raise AssertionError(
                f"Expected no dispatches, got: {', '.join(dispatch.job for dispatch in self.dispatches)}."
            )


_PLACEHOLDER = Envelope(job="none", queue="none")


def _job_name(job: Any) -> str:
    if type(job) in definition_adapters:
        return get_definition(job).name
    name = job if isinstance(job, str) else getattr(job, "name", None)
    if not isinstance(name, str):
        raise InvalidOption(f"Expected a job or a job name, got a value of type {type(job).__name__}.")
    return name


def _matches(envelope: Envelope, payload: Any, options: dict[str, Any]) -> bool:
    expected = _to_json(payload)
    return (expected is None or envelope.payload == expected) and all(
        getattr(envelope, name, None) == (value.total_seconds() if isinstance(value, timedelta) else value)
        for name, value in options.items()
    )


def _format_diff(envelope: Envelope, payload: Any, options: dict[str, Any]) -> str:
    """Return a line diff between the expected values and the envelope."""
    expected_fields = options if payload is None else {"payload": _to_json(payload), **options}
    actual_fields = {name: getattr(envelope, name, None) for name in expected_fields}
    expected, dispatched = (
        json.dumps(side, indent=2, default=str).splitlines() for side in (expected_fields, actual_fields)
    )
    lines = ndiff(expected, dispatched)
    return "\nThe job's last dispatch differs (- expected, + dispatched):\n" + "\n".join(lines)


def _to_json(payload: Any) -> Any:
    return payload.model_dump(mode="json") if hasattr(payload, "model_dump") else payload


def _result_to_json(definition: Definition, result: Any) -> Any:
    text = definition.encode_result(result)
    return None if text is None else decode(text)


_SHARED_FIELDS = (
    *("id", "job", "version", "queue", "tenant", "priority", "payload", "constructor_args", "max_attempts"),
    *("timeout", "script", "idempotency_key", "traceparent", "trace_id", "replay_of", "parent", "tags", "meta"),
)


def _waiting_run(envelope: Envelope, wait: float | None = None) -> Run:
    now = datetime.now(UTC)
    due = max(envelope.run_at or now, now + timedelta(seconds=wait or envelope.delay or 0))
    return Run(
        **{name: getattr(envelope, name) for name in _SHARED_FIELDS},
        namespace="test",
        state=RunState.SCHEDULED if due > now or wait is not None else RunState.QUEUED,
        inserted_at=now,
        available_at=due,
    )


def _attempted_run(
    envelope: Envelope, state: RunState, *, result: Any = None, error: BaseException | None = None
) -> Run:
    now = datetime.now(UTC)
    has_failed = error is not None
    return replace(
        _waiting_run(envelope),
        state=state,
        attempt=1,
        failures=int(has_failed),
        result=result,
        errors=() if error is None else (replace(truncate_error(error), attempt=1, attempted_at=now),),
        attempted_at=now,
        completed_at=None if has_failed else now,
        failed_at=now if has_failed else None,
    )


def _build_attempt(run: Run) -> Attempt:
    error = run.errors[-1] if run.errors else None
    return Attempt(
        run_id=run.id,
        number=run.attempt,
        outcome=Outcome.FAILED if error else Outcome(run.state.value),
        started_at=run.attempted_at,
        ended_at=run.finished_at,
        worker="inline",
        actor=None,
        error=error,
        trace_id=run.trace_id,
        span_id=None,
    )
