"""Dispatching a job: from a call to an envelope, and from an envelope to the `RunHandle` of its run."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Generic, ParamSpec, Protocol, cast, overload

from pydantic import BaseModel
from typing_extensions import TypeVar, Unpack

from actorjobs._codec import decode
from actorjobs._codec.encryption import missing_key_error
from actorjobs._jobs.dispatch.envelopes import Envelopes
from actorjobs._jobs.dispatch.routing import Dispatcher, RunReader, find_dispatcher, inherited_fields
from actorjobs._jobs.dispatch.signature import JobSignature
from actorjobs._jobs.options.spec import EnvelopeOptions, Options, check_options, check_tenant, envelope_fields
from actorjobs._jobs.options.unique import unique_digest
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._model import tracestate
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._model.run import Accepted, Envelope, HistoryEntry, Run, RunState, new_id, new_traceparent
from actorjobs._model.transaction import Transaction
from actorjobs._support.clock import Duration, seconds
from actorjobs.errors import InvalidOption, ResultInvalid, RunFailed

P = TypeVar("P", bound=BaseModel)
P_contra = TypeVar("P_contra", bound=BaseModel, contravariant=True)
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
A = ParamSpec("A")


class RunHandle(Generic[R_co]):
    """One run with a typed result. It holds only the id: every method asks the store."""

    __slots__ = ("_decode", "_dispatcher", "_job", "_runs", "existing", "id")

    def __init__(
        self,
        id: str,
        *,
        job: str,
        decode: Callable[[Any], R_co],
        runs: RunReader | None = None,
        dispatcher: Dispatcher | None = None,
        existing: bool = False,
    ) -> None:
        """`decode` makes the result from its JSON value. Without `runs` and `dispatcher`, the open runtime is used."""
        self.id = id
        self.existing = existing
        self._job = job
        self._decode = decode
        self._runs = runs
        self._dispatcher = dispatcher

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (self.id, self._job, self._decode, self.existing)

    def __deepcopy__(self, _memo: object) -> RunHandle[R_co]:
        return self

    @property
    def hidden_fields(self) -> frozenset[str]:
        """The names of the secret fields of its job, as far as this handle knows the job."""
        return getattr(getattr(self._decode, "__self__", None), "hidden_fields", frozenset[str]())

    def decode_result(self, result: Any) -> R_co:
        """The result from its JSON value."""
        return self._decode(result)

    async def run(self) -> Run:
        """The current state of the run. `RunNotFound` if it was never accepted or has been deleted."""
        return await self._reader.get(self.id)

    async def result(self, timeout: Duration | None = None) -> R_co:
        """Wait until the run, or the one that has taken its place, has succeeded and return the handler's result.

        `RunFailed` if the run ends in another way, or waits for one that has failed, `ResultTimeout` after `timeout`
        seconds and `NoRuntime` when the runtime is closed (the run continues), `ResultInvalid` if the handler returned
        a value that does not fit the declared type, `EncryptionKeyMissing` if this process cannot decrypt it."""
        limit = None if timeout is None else seconds(timeout, "timeout")
        began = time.monotonic()
        run = await self._reader.wait(self.id, limit)
        while run.state is not RunState.SUCCEEDED and run.replayed_as is not None:  # that one does its work now
            left = None if limit is None else max(0.0, limit - (time.monotonic() - began))
            run = await self._reader.wait(run.replayed_as, left)
        if run.state is not RunState.SUCCEEDED:
            raise run_failed_error(run)
        check_result_stored(run)
        if run.missing_key is not None:
            raise missing_key_error(run.missing_key)
        return self._decode(run.result)

    async def cancel(self, reason: str | None = None) -> Run:
        """Cancel the run. A waiting run ends at once, a running one when its handler stops."""
        return await self._reader.cancel(self.id, reason=reason)

    async def replay(self, *, delay: Duration | None = None, reason: str | None = None) -> RunHandle[R_co]:
        """Create a new run with the same payload. Its `replay_of` is the id of this run, whose place it takes if this
        one has failed."""
        wait = None if delay is None else seconds(delay, "delay")
        new_id = await self._reader.replay_run(self.id, delay=wait, reason=reason)
        return RunHandle(new_id, job=self._job, decode=self._decode, runs=self._runs, dispatcher=self._dispatcher)

    def events(self) -> AsyncIterator[HistoryEntry]:
        """Yield the history and the progress of the run as it happens. Its end comes last.

        Raises:
            RunFailed: The run depends on a run or a batch that has failed, as the last run
                of a failed chain does.
        """
        return self._reader.events(self.id)

    @property
    def _reader(self) -> RunReader:
        if self._runs is not None:
            return self._runs
        # Looked up each time: a runtime that was closed and reopened has a new reader.
        return (self._dispatcher or find_dispatcher(self._job)).runs

    def __repr__(self) -> str:
        return f"<run {self.id} of {self._job!r}>"


def _restored(id: str, job: str, decode: Callable[[Any], Any], existing: bool) -> RunHandle[Any]:
    """A handle out of a pickle. It uses the runtime that is open here."""
    return RunHandle(id, job=job, decode=decode, existing=existing)


def check_result_stored(run: Run) -> None:
    """Raise `ResultInvalid` if the run succeeded with a result that could not be stored."""
    if run.state is RunState.SUCCEEDED and run.reason == RESULT_REJECTED:
        cause = f": {run.errors[-1].message}" if run.errors else ""
        raise ResultInvalid(f"run {run.id} has succeeded, but its result was not kept{cause}")


def run_failed_error(run: Run) -> RunFailed:
    """The error for a run that has ended without a result."""
    error = run.errors[-1] if run.errors else None
    why = f": {error.name}: {error.message}" if error else f": {run.reason}" if run.reason else ""
    attempts = f" after {run.attempt} attempts" if run.attempt > 1 else ""
    return RunFailed(f"run {run.id} of {run.job!r} is {run.state}{attempts}{why}", run_id=run.id, state=run.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class DispatchRequest(Generic[R]):
    """A validated dispatch that was not sent yet. `decode` makes the typed result from its JSON value."""

    envelope: Envelope
    decode: Callable[[Any], R]
    tx: Transaction | None = None

    async def send(self, dispatcher: Dispatcher | None = None) -> RunHandle[R]:
        """Send it to `dispatcher`; None means the runtime that is open here."""
        dispatcher = dispatcher or find_dispatcher(self.envelope.job)
        return self.build_handle(await dispatcher.accept(self.envelope, tx=self.tx), dispatcher)

    def send_sync(self) -> RunHandle[R]:
        """`send` from a thread without the event loop."""
        dispatcher = find_dispatcher(self.envelope.job)
        return self.build_handle(dispatcher.accept_sync(self.envelope, tx=self.tx), dispatcher)

    def build_handle(self, answer: Accepted, dispatcher: Dispatcher) -> RunHandle[R]:
        """The handle of the run that was accepted."""
        job = self.envelope.job
        return RunHandle(answer.run_id, job=job, decode=self.decode, dispatcher=dispatcher, existing=answer.existing)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChainLink(Generic[R_co]):
    """A step of a chain. `input_fields` names the fields of its payload that come from the result of the step before: see
    `After`."""

    request: DispatchRequest[Any]
    input_fields: tuple[str, ...] | str | None
    signature: JobSignature


def build_request(job: Any, /, *args: Any, **kwargs: Any) -> DispatchRequest[Any]:
    """What `job.dispatch(*args, **kwargs)` sends. `job` may be an `Envelope`, which takes only `tx=`."""
    if isinstance(job, Envelope):
        return _request_for_envelope(job, *args, **kwargs)
    make_request = getattr(job, "_request", None)
    if make_request is None:
        raise InvalidOption(f"dispatch takes a job or an envelope, not a value of type {type(job).__name__}")
    request: DispatchRequest[Any] = make_request(*args, **kwargs)
    return request


def _request_for_envelope(
    envelope: Envelope, /, *more: object, tx: Transaction | None = None, **options: object
) -> DispatchRequest[Any]:
    if more or options:
        raise InvalidOption(
            "an envelope has its payload and options already, and takes only tx=: set them when you build it, as in "
            "job.options(delay=5).envelope(...)"
        )
    return DispatchRequest(envelope=envelope, decode=lambda value: value, tx=check_options({"tx": tx}).get("tx"))


class JobClass(Protocol[P_contra, R_co]):
    """A subclass of `Job`, as seen by the code that dispatches it."""

    async def dispatch(self, payload: P_contra, /) -> RunHandle[R_co]: ...


class BaseDispatchable(Generic[R]):
    """A job with preset options and constructor arguments."""

    def __init__(
        self,
        signature: JobSignature,
        *,
        preset: Mapping[str, Any] | None = None,
        constructor_args: Mapping[str, Any] | None = None,
    ) -> None:
        self._signature = signature
        self._preset: Mapping[str, Any] = preset or {}
        self._constructor_args = constructor_args

    @property
    def name(self) -> str:
        """The job's name."""
        return self._signature.name

    def handle(self, run_id: str) -> RunHandle[R]:
        """The typed handle of an earlier run. Does not check whether the run exists."""
        return RunHandle(run_id, job=self._signature.name, decode=self._signature.decode_result)

    def _build(self, payload: Any, options: Mapping[str, Any], *, is_whole: bool = True) -> DispatchRequest[R]:
        """A run with the job's options, replaced by `options`, in the current tenant and trace. `is_whole`: it takes
        nothing of its payload from another run."""
        job, here = self._signature, inherited_fields()
        if "traceparent" not in here:
            here["traceparent"] = new_traceparent()
        values: dict[str, Any] = {**here, **job.template, "payload": payload}
        chosen = check_options(options, self._preset) if options else dict(self._preset)
        tx = chosen.pop("tx", None)
        if chosen:
            values |= envelope_fields(chosen)
        if "retry" in chosen:
            values["retry"] = chosen["retry"].to_json()
        if relation := chosen.get("trace") or job.declared.get("trace"):
            values["tracestate"] = tracestate.with_member(here.get("tracestate"), tracestate.Member(relation))
        if self._constructor_args:
            values["constructor_args"] = self._constructor_args
        if "tenant" in here and "tenant" not in chosen:
            check_tenant(here["tenant"])
        envelope = Envelope(**values)
        envelope.model_fields_set.discard("traceparent")  # the user did not set it: see `in_trace`
        if envelope.unique is not None and is_whole:
            unique_digest(envelope)  # raises if the payload lacks a field to compare
        return DispatchRequest(envelope=envelope, decode=job.decode_result, tx=tx)

    def _envelope(self, request: DispatchRequest[R]) -> Envelope:
        if request.tx is not None:
            raise InvalidOption("an envelope cannot hold a transaction: pass tx= when you dispatch it")
        return self._signature.validated.add(request.envelope)

    def _envelopes(self, payloads: Sequence[str], options: Mapping[str, Any]) -> Sequence[Envelope]:
        """Runs with these payloads, which are JSON texts."""
        if not payloads:
            return []
        first = self._envelope(self._build(decode(payloads[0]), options))
        if first.unique is not None or first.idempotency_key is not None:  # these go with the payload
            return [first, *(self._envelope(self._build(decode(text), options)) for text in payloads[1:])]
        trace = inherited_fields().get("traceparent")
        return Envelopes(first, [(new_id(), text, trace or new_traceparent()) for text in payloads])

    def _step(self, some: tuple[Any, tuple[str, ...]]) -> ChainLink[R]:
        """A step with a part of its payload, and the names of the other fields."""
        payload, missing = some
        input_fields = None if payload is not None and not missing else missing
        request = self._build(payload, {}, is_whole=input_fields is None)
        if input_fields and (unique := request.envelope.unique) is not None:
            rule = {**unique, "defaults": self._signature.payload.partial.defaults(input_fields)}
            request = replace(request, envelope=request.envelope.model_copy(update={"unique": rule}))
        fields = self._signature.payload
        only = input_fields[0][1:] if input_fields and input_fields[0].startswith("*") else None
        if only and isinstance(fields, ParametersPayload) and fields.is_dict(only):
            return ChainLink(request=request, input_fields=only, signature=self._signature)
        return ChainLink(request=request, input_fields=input_fields, signature=self._signature)

    def __repr__(self) -> str:
        return f"<job {self._signature.name!r}>"


class Dispatchable(BaseDispatchable[R], Generic[P, R]):
    """A job that takes one pydantic model."""

    def _request(self, payload: P, **options: Unpack[Options]) -> DispatchRequest[R]:
        return self._build(self._signature.payload.encode(payload), options)

    def envelope(self, payload: P, **options: Unpack[EnvelopeOptions]) -> Envelope:
        """A validated run to dispatch later. Dispatching it twice creates one run."""
        return self._envelope(self._request(payload, **options))

    schedule = envelope

    def envelopes(self, payloads: Iterable[P], **options: Unpack[EnvelopeOptions]) -> Sequence[Envelope]:
        """Validated runs with the same options, for `dispatch_many`: much faster than one envelope after the other. The
        error of a bad payload names its index."""
        payload = cast("ModelPayload", self._signature.payload)
        return self._envelopes(payload.encode_many(_several(payloads)), options)

    async def dispatch(self, payload: P, **options: Unpack[Options]) -> RunHandle[R]:
        """Create a run. Returns when the run is stored; `PayloadInvalid` or `InvalidOption` before that.

        If the call is canceled while it waits, the run may exist or not: use `idempotency_key` where that matters.
        """
        return await self._request(payload, **options).send()

    async def dispatch_to(self, queue: str, payload: P, /, **options: Unpack[Options]) -> RunHandle[R]:
        """`dispatch` to this queue."""
        return await self.dispatch(payload, **with_queue(queue, options))

    def dispatch_sync(self, payload: P, **options: Unpack[Options]) -> RunHandle[R]:
        """`dispatch` from a thread without the event loop. On the loop's own thread it raises an error."""
        return self._request(payload, **options).send_sync()

    def step(self, payload: P | None = None, /, **fields: Any) -> ChainLink[R]:
        """This job as a step of a chain, with a whole payload or some of its fields. What you do not give, it takes
        from the result of the step before."""
        if payload is None:
            return self._step(self._signature.payload.encode_partial(**fields))
        if fields:
            raise InvalidOption("give a step a whole payload or single fields, not both")
        return ChainLink(request=self._request(payload), input_fields=None, signature=self._signature)

    def options(self, **options: Unpack[Options]) -> Dispatchable[P, R]:
        """This job with preset options. Options of a later call replace them."""
        preset = check_options(options, self._preset)
        return Dispatchable(self._signature, preset=preset, constructor_args=self._constructor_args)


class ArgsDispatchable(BaseDispatchable[R], Generic[A, R]):
    """A job that takes plain parameters. Its options are set with `.options(...)`."""

    def _request(self, *args: A.args, **kwargs: A.kwargs) -> DispatchRequest[R]:
        parameters = cast("ParametersPayload", self._signature.payload)
        return self._build(parameters.bind(*args, **kwargs)[0], {})

    def envelope(self, *args: A.args, **kwargs: A.kwargs) -> Envelope:
        """A validated run to dispatch later. Dispatching it twice creates one run."""
        return self._envelope(self._request(*args, **kwargs))

    schedule = envelope

    def envelopes(self, arguments: Iterable[Mapping[str, Any]]) -> Sequence[Envelope]:
        """The same for many calls, each given as its keyword arguments: `export.envelopes([{"report": 7}, ...])`."""
        parameters = cast("ParametersPayload", self._signature.payload)
        return self._envelopes(parameters.bind_many(_several(arguments)), {})

    async def dispatch(self, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]:
        """Create a run. Returns when the run is stored. Set options first: `job.options(delay=5).dispatch(...)`."""
        return await self._request(*args, **kwargs).send()

    async def dispatch_to(self, queue: str, /, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]:
        """`dispatch` to this queue."""
        return await self.options(queue=queue).dispatch(*args, **kwargs)

    def dispatch_sync(self, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]:
        """`dispatch` from a thread without the event loop. On the loop's own thread it raises an error."""
        return self._request(*args, **kwargs).send_sync()

    def step(self, /, *args: Any, **kwargs: Any) -> ChainLink[R]:
        """This job as a step of a chain, with all of its arguments or some. What you do not give, it takes from the
        result of the step before."""
        parameters = cast("ParametersPayload", self._signature.payload)
        return self._step(parameters.encode_partial(*args, **kwargs))

    def options(self, **options: Unpack[Options]) -> ArgsDispatchable[A, R]:
        """This job with preset options. Options of a later call replace them."""
        return ArgsDispatchable(self._signature, preset=check_options(options, self._preset))


class DispatchMixin:
    """The typed `dispatch(job, ...)` method of runtimes, contexts and test doubles."""

    __slots__ = ()

    @overload
    async def dispatch(self, job: Dispatchable[P, R], payload: P, /, **options: Unpack[Options]) -> RunHandle[R]: ...

    @overload
    async def dispatch(self, job: JobClass[P, R], payload: P, /, **options: Unpack[Options]) -> RunHandle[R]: ...

    @overload
    async def dispatch(self, job: ArgsDispatchable[A, R], /, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]: ...

    @overload
    async def dispatch(self, job: Envelope, /, *, tx: Transaction | None = None) -> RunHandle[Any]: ...

    async def dispatch(self, job: Any, /, *args: Any, **kwargs: Any) -> RunHandle[Any]:
        """Create a run and return once it is stored.

        Called on a `JobContext`, this creates a child run with the trace and tenant of
        its parent. In a handler that uses steps, the dispatch is itself a step.

        Args:
            job: A job or an envelope.
            *args: The payload, or the arguments of a job with plain parameters.
            **kwargs: `Options`, or the keyword arguments of a job with plain
                parameters. An envelope accepts only `tx`.

        Returns:
            The handle of the run.

        Raises:
            PayloadInvalid: The payload does not match the job's type.
            InvalidOption: `job` is not a job or an envelope, or an option is invalid.
        """
        return await self._dispatch(job, args, kwargs)

    def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Awaitable[RunHandle[Any]]:
        raise NotImplementedError


def _several(payloads: object) -> Sequence[Any]:
    """`InvalidOption` for a single payload instead of a list."""
    if isinstance(payloads, BaseModel | Mapping | str) or not isinstance(payloads, Iterable):
        raise InvalidOption("envelopes() takes a list, as in envelopes([payload, ...])")
    return [*cast("Any", payloads)]


def with_queue(queue: str, options: Options) -> Options:
    """`options` with the queue of a `dispatch_to`."""
    if options.get("queue") is not None:
        raise InvalidOption("dispatch_to() already names the queue: leave out queue=")
    return {**options, "queue": queue}
