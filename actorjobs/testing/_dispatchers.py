"""Dispatchers that replace a runtime in tests: `InlineDispatcher` performs runs at once, `RecordingDispatcher` only
records them."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from difflib import ndiff
from types import TracebackType
from typing import Any, Self

from actorjobs._codec import decode, encode, truncate_error
from actorjobs._jobs import Definition, RunHandle, build_request, get_definition
from actorjobs._jobs.dispatch.batch import BatchClient
from actorjobs._jobs.dispatch.request import DispatchMixin
from actorjobs._jobs.dispatch.routing import dispatching_through
from actorjobs._model.run import BLOCKED_UNTIL, Accepted, Envelope, HistoryEntry, Run, RunState, new_id
from actorjobs._model.transaction import Transaction
from actorjobs._runtime.inline import perform_inline
from actorjobs._store.commit_hooks import after_transaction
from actorjobs._store.workflows.dependencies import merge_result
from actorjobs._tasks import run_in_new_loop
from actorjobs.errors import Cancel, IdempotencyConflict, InvalidOption, ResultTimeout, RetryLater, RunNotFound, Snooze

OnError = Callable[[BaseException, str], None]


class BaseDispatcher(DispatchMixin):
    """What both share: inside `with`, every dispatch goes to them."""

    def __init__(self) -> None:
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
        return self

    @property
    def batches(self) -> BatchClient:
        raise InvalidOption(f"{type(self).__name__} has no batches: test them with the fixture job_harness")

    def has_job(self, job: str) -> bool:
        return True

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        return await build_request(job, *args, **kwargs).send(self)

    async def accept(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        existing = self._known(envelope)
        if existing is None:
            await self._take(envelope)
            self._follow(tx, envelope)
        return Accepted(run_id=existing or envelope.id, existing=existing is not None)

    async def accept_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        return [await self.accept(envelope, tx=tx) for envelope in envelopes]

    def _follow(self, tx: Transaction | None, envelope: Envelope) -> None:
        """Forget the dispatch if the session of the tested code rolls it back."""
        if tx is not None:
            after_transaction(tx, lambda is_committed: None if is_committed else self._forget(envelope))

    def _forget(self, envelope: Envelope) -> None:
        del self._runs[envelope.id], self._envelopes[envelope.id]
        self._keys = {key: first for key, first in self._keys.items() if first is not envelope}

    def _known(self, envelope: Envelope) -> str | None:
        """The run with the envelope's idempotency key. `IdempotencyConflict` if its payload differs."""
        key = (envelope.tenant, envelope.job, envelope.idempotency_key or envelope.id)
        first = self._keys.setdefault(key, envelope)
        if first is envelope:
            self._envelopes[envelope.id] = envelope
            return None
        if (first.payload, first.constructor_args) != (envelope.payload, envelope.constructor_args):
            raise IdempotencyConflict(
                f"the idempotency key was used for {envelope.job} with another payload", run_id=first.id
            )
        return first.id

    def accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        raise NotImplementedError

    async def _take(self, envelope: Envelope) -> None:
        raise NotImplementedError

    # the methods that a RunHandle calls

    async def get(self, run_id: str) -> Run:
        try:
            return self._runs[run_id]
        except KeyError:
            raise RunNotFound(f"nothing with id {run_id} was dispatched through this {type(self).__name__}") from None

    async def wait(self, run_id: str, timeout: float | None) -> Run:
        run = await self.get(run_id)
        if run.finished_at is None:
            raise ResultTimeout(f"run {run_id} was only recorded and will not be performed")
        return run

    async def events(self, run_id: str) -> AsyncIterator[HistoryEntry]:
        run = await self.get(run_id)
        yield HistoryEntry(at=run.inserted_at, event="accepted", state=RunState.QUEUED, attempt=0)
        if run.finished_at is not None:
            yield HistoryEntry(at=run.finished_at, event=run.state, state=run.state, attempt=run.attempt)

    async def cancel(self, run_id: str, *, reason: str | None = None) -> Run:
        run = await self.get(run_id)
        if run.finished_at is None:
            run = replace(run, state=RunState.CANCELED, canceled_at=datetime.now(UTC), reason=reason)
            self._runs[run_id] = run
        return run

    async def replay_run(self, run_id: str, *, delay: Any = None, reason: str | None = None) -> str:
        await self.get(run_id)
        changes = {"id": new_id(), "replay_of": run_id, "idempotency_key": None, "delay": delay, "run_at": None}
        return (await self.accept(self._envelopes[run_id].model_copy(update=changes))).run_id


class InlineDispatcher(BaseDispatcher):
    """Performs every dispatch at once, in the same process: `with InlineDispatcher(app=...):`.

    It ignores delays and does not retry; a run that raises `RetryLater` or `Snooze` stays waiting. If a handler fails,
    it calls `on_error(error, job)`, or the dispatch raises the error if that is not set. `jobs` is needed only for jobs
    that are defined inside functions.
    """

    def __init__(self, *, jobs: Iterable[Any] = (), app: Any = None, on_error: OnError | None = None) -> None:
        super().__init__()
        self._definitions = {definition.name: definition for definition in map(get_definition, jobs)}
        self._app = app
        self._on_error = on_error

    async def _take(self, envelope: Envelope) -> None:
        definition = self._definition(envelope)
        before = [await self.get(after.id) for after in envelope.after]
        if any(run.state is not RunState.SUCCEEDED for run in before):
            self._runs[envelope.id] = replace(_accepted(envelope), state=RunState.SCHEDULED, available_at=BLOCKED_UNTIL)
            return
        for after, run in zip(envelope.after, before, strict=True):
            if after.input_fields is not None:
                text = merge_result(encode(envelope.payload), after.input_fields, encode(run.result))
                envelope = envelope.model_copy(update={"payload": decode(text)})
        try:
            result = await perform_inline(definition, envelope, dispatcher=self, app=self._app)
        except Snooze as snooze:
            self._runs[envelope.id] = _accepted(envelope, wait=snooze.delay)
        except RetryLater as later:
            waiting = _finished(envelope, RunState.RETRYING, error=later)
            due = waiting.inserted_at + timedelta(seconds=later.delay)
            self._runs[envelope.id] = replace(waiting, available_at=due, failed_at=None)
        except Cancel as canceled:
            ended = replace(_accepted(envelope), state=RunState.CANCELED, canceled_at=datetime.now(UTC))
            self._runs[envelope.id] = replace(ended, attempt=1, reason=canceled.reason)
        except Exception as error:
            self._runs[envelope.id] = _finished(envelope, RunState.DEAD_LETTERED, error=error)
            if self._on_error is None:
                raise
            self._on_error(error, envelope.job)
        else:
            self._runs[envelope.id] = _finished(envelope, RunState.SUCCEEDED, result=_plain(definition, result))

    def accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """The same in a thread with its own event loop."""
        return run_in_new_loop(lambda: self.accept(envelope, tx=tx))

    def _definition(self, envelope: Envelope) -> Definition:
        """The job with this name: from `jobs`, or found through `script` in the imported modules."""
        known = self._definitions.get(envelope.job)
        if known is not None:
            return known
        module, _, path = (envelope.script or "").partition(":")
        value: Any = sys.modules.get(module)
        for name in path.split("."):
            value = getattr(value, name, None)
        try:
            return get_definition(value)
        except InvalidOption:
            raise InvalidOption(
                f"InlineDispatcher does not know the job {envelope.job!r}: give it as InlineDispatcher(jobs=[...])"
            ) from None


@dataclass(frozen=True, slots=True, kw_only=True)
class Dispatched:
    """One recorded dispatch."""

    job: str
    payload: Any
    queue: str
    envelope: Envelope


class RecordingDispatcher(BaseDispatcher):
    """Records every dispatch and performs nothing: `with RecordingDispatcher() as recorded:`."""

    def __init__(self) -> None:
        super().__init__()
        self.dispatches: list[Dispatched] = []

    async def _take(self, envelope: Envelope) -> None:
        self._note(envelope)

    def accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Record what `dispatch_sync` was given."""
        existing = self._known(envelope)
        if existing is None:
            self._note(envelope)
            self._follow(tx, envelope)
        return Accepted(run_id=existing or envelope.id, existing=existing is not None)

    def _note(self, envelope: Envelope) -> None:
        self._runs[envelope.id] = _accepted(envelope)
        self.dispatches.append(
            Dispatched(job=envelope.job, payload=envelope.payload, queue=envelope.queue, envelope=envelope)
        )

    def _forget(self, envelope: Envelope) -> None:
        super()._forget(envelope)
        self.dispatches[:] = [one for one in self.dispatches if one.envelope is not envelope]

    def of(self, job: Any) -> Sequence[Dispatched]:
        """The dispatches of one job, given as the job or its name."""
        name = job if isinstance(job, str) else _name_of(job)
        return [dispatched for dispatched in self.dispatches if dispatched.job == name]

    def assert_dispatched(
        self, job: Any, payload: Any = None, *, times: int | None = None, **options: Any
    ) -> Dispatched:
        """Fail unless the job was dispatched, `times` times if given, with this payload and these envelope fields if
        given."""
        found = [one for one in self.of(job) if _fits(one.envelope, payload, options)]
        wanted = f"{_name_of(job)!r}" + (f" with {payload!r}" if payload is not None else "")
        wanted += f" and {options!r}" if options else ""
        if (times is not None and len(found) != times) or (times is None and not found):
            count = "was not dispatched" if times is None else f"was dispatched {len(found)} times, not {times}"
            why = _difference(self.of(job)[-1].envelope, payload, options) if not found and self.of(job) else ""
            seen = ", ".join(f"{one.job} {one.payload!r}" for one in self.dispatches) or "nothing"
            raise AssertionError(f"{wanted} {count}; dispatched was: {seen}{why}")
        return found[0] if found else Dispatched(job=_name_of(job), payload=None, queue="", envelope=_NOTHING)

    def assert_not_dispatched(self, job: Any) -> None:
        """Fail if this job was dispatched."""
        found = self.of(job)
        if found:
            first = found[0].payload
            raise AssertionError(f"{_name_of(job)!r} was dispatched {len(found)} times, first with {first!r}")

    def assert_nothing_dispatched(self) -> None:
        """Fail if any job was dispatched."""
        if self.dispatches:
            raise AssertionError(f"dispatched was: {', '.join(one.job for one in self.dispatches)}")


_NOTHING = Envelope(job="none", queue="none")


def _name_of(job: Any) -> str:
    name = job if isinstance(job, str) else getattr(job, "name", None)
    if not isinstance(name, str):
        raise InvalidOption("name the job itself, or its name as a string")
    return name


def _fits(envelope: Envelope, payload: Any, options: dict[str, Any]) -> bool:
    wanted = _json(payload)
    return (wanted is None or envelope.payload == wanted) and all(
        getattr(envelope, name, None) == (value.total_seconds() if isinstance(value, timedelta) else value)
        for name, value in options.items()
    )


def _difference(envelope: Envelope, payload: Any, options: dict[str, Any]) -> str:
    """What the expected dispatch and this one have in different ways, line by line."""
    wanted = options if payload is None else {"payload": _json(payload), **options}
    seen = {name: getattr(envelope, name, None) for name in wanted}
    expected, dispatched = (json.dumps(side, indent=2, default=str).splitlines() for side in (wanted, seen))
    lines = ndiff(expected, dispatched)
    return "\nthe last one differs (- expected, + dispatched):\n" + "\n".join(lines)


def _json(payload: Any) -> Any:
    return payload.model_dump(mode="json") if hasattr(payload, "model_dump") else payload


def _plain(definition: Definition, result: Any) -> Any:
    text = definition.encode_result(result)
    return None if text is None else decode(text)


_SAME = (
    *("id", "job", "version", "queue", "tenant", "priority", "payload", "constructor_args", "max_attempts"),
    *("timeout", "script", "idempotency_key", "traceparent", "trace_id", "replay_of", "parent", "tags", "meta"),
)


def _accepted(envelope: Envelope, wait: float | None = None) -> Run:
    now = datetime.now(UTC)
    due = max(envelope.run_at or now, now + timedelta(seconds=wait or envelope.delay or 0))
    return Run(
        **{name: getattr(envelope, name) for name in _SAME},
        namespace="test",
        state=RunState.SCHEDULED if due > now or wait is not None else RunState.QUEUED,
        inserted_at=now,
        available_at=due,
    )


def _finished(envelope: Envelope, state: RunState, *, result: Any = None, error: BaseException | None = None) -> Run:
    now = datetime.now(UTC)
    has_failed = error is not None
    return replace(
        _accepted(envelope),
        state=state,
        attempt=1,
        failures=int(has_failed),
        result=result,
        errors=() if error is None else (replace(truncate_error(error), attempt=1, attempted_at=now),),
        attempted_at=now,
        completed_at=None if has_failed else now,
        failed_at=now if has_failed else None,
    )
