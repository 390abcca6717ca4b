"""A `JobContext` without a runtime, for tests that call a handler directly."""

# The context supplies the results of its recorder's runs.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Any, TypedDict, TypeVar, overload

from typing_extensions import Unpack

from actorjobs import _codec as codec
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.dispatch.batch import Batch
from actorjobs._jobs.dispatch.request import DispatchRequest, RunHandle
from actorjobs._jobs.dispatch.signature import result_codec
from actorjobs._jobs.durable.context import DurableContext, attach_journal
from actorjobs._jobs.durable.journal import JournalOptions
from actorjobs._jobs.handler.context import ActorT, C, ContextInternals, Signal
from actorjobs._model.durable import StepState
from actorjobs._model.encoded import NULL
from actorjobs._model.retry import Retry
from actorjobs._model.run import CancelReason, Envelope, RunState, new_id, new_traceparent
from actorjobs._model.streams import StreamEntry
from actorjobs._runtime.inline.perform import LocalBackend
from actorjobs._support.validation import Tenant, normalize_tenant
from actorjobs.errors import ContextMissing
from actorjobs.testing._durable import StrictJournal
from actorjobs.testing._recording import RecordingDispatcher

AppT = TypeVar("AppT")
R = TypeVar("R")


class FakeFields(TypedDict, total=False):
    """The optional keyword arguments of `fake_context()`.

    Attributes:
        run_id: The run ID. Defaults to a new ID.
        job: The job name. Defaults to `fake:job`.
        queue: The queue name. Defaults to `default`.
        attempt: The attempt number. Defaults to 1.
        failures: The number of earlier failures. Defaults to 0.
        max_attempts: The maximum number of attempts. Defaults to 5.
        tenant: The run's tenant.
        traceparent: The W3C `traceparent`. Defaults to a new trace.
        inserted_at: The time of the dispatch. Defaults to now.
        deadline: The time at which the attempt times out.
        idempotency_key: The value of `ctx.idempotency_key`. Defaults to the run ID.
        meta: The run's metadata.
        state: The last checkpoint.
        cancel_reason: A reason that makes the attempt appear to be canceled.
        actor: The actor that is performing the run.
        batch: The batch that the run belongs to.
        messages: The values that successive `ctx.wait_for()` calls return, by message
            name.
        results: The results of successive runs that the handler dispatches, by job
            name.
    """

    run_id: str
    job: str
    queue: str
    attempt: int
    failures: int
    max_attempts: int
    tenant: Tenant | None
    traceparent: str | None
    inserted_at: datetime
    deadline: datetime | None
    idempotency_key: str | None
    meta: dict[str, Any]
    state: dict[str, Any]
    cancel_reason: CancelReason | None
    actor: Actor | None
    batch: Batch | None
    messages: Mapping[str, Sequence[Any]]
    results: Mapping[str, Sequence[Any]]


class FakeContext(DurableContext[C]):
    """A context that records the handler's calls and skips its sleeps and backoffs.

    Create it with `fake_context()`. It works for plain and durable handlers. Calling a
    durable job again with the same context resumes from the recorded steps.
    """

    __slots__ = ("_local_backend", "_recorder", "_results")

    def __init__(self, app: C, fields: FakeFields) -> None:
        unknown = set(fields) - set(FakeFields.__annotations__)
        if unknown:
            raise TypeError(f"fake_context() got unexpected keyword arguments: {', '.join(sorted(unknown))}.")
        run_id = fields.get("run_id") or new_id()
        idempotency_key = fields.get("idempotency_key") or run_id
        tenant = fields.get("tenant")
        if tenant is not None:
            tenant = normalize_tenant(tenant)
        state = fields.get("state")
        checkpoint = codec.encode(state, what="state") if state else None
        self._local_backend = LocalBackend()
        super().__init__(
            run_id=run_id,
            job=fields.get("job", "fake:job"),
            queue=fields.get("queue", "default"),
            attempt=fields.get("attempt", 1),
            failures=fields.get("failures", 0),
            max_attempts=fields.get("max_attempts", 5),
            tenant=tenant,
            traceparent=fields.get("traceparent") or new_traceparent(),
            inserted_at=fields.get("inserted_at") or datetime.now(UTC),
            deadline=fields.get("deadline"),
            app=app,
            _internals=ContextInternals(self._local_backend, idempotency_key, checkpoint=checkpoint),
            _meta=codec.encode(fields.get("meta", {})),
            _actor=fields.get("actor"),
            batch=fields.get("batch"),
            cancel_reason=fields.get("cancel_reason"),
        )
        self._recorder = RecordingDispatcher()
        self._recorder._runs.add_running(run_id)
        backend = StrictJournal(self._recorder._runs.find_finished, fields.get("messages", {}))
        backend.bind(attach_journal(self, backend, JournalOptions(None, Retry(self.max_attempts))), backend.now())
        self._results = {job: iter(results) for job, results in fields.get("results", {}).items()}

    def actor(self, kind: type[ActorT]) -> ActorT:
        """Return the actor that was passed to `fake_context()`.

        Args:
            kind: The actor's class, or a base class of it.

        Returns:
            The actor.

        Raises:
            ContextMissing: No actor was passed, or it is not an instance of `kind`.
        """
        if isinstance(self._actor, kind):
            return self._actor
        received = "no actor" if self._actor is None else type(self._actor).__name__
        raise ContextMissing(
            f"Expected fake_context(actor=...) to be an instance of {kind.__name__}, got {received}. "
            f"For a test double, subclass {kind.__name__} or use create_autospec({kind.__name__}, instance=True)."
        )

    @property
    def dispatches(self) -> list[Envelope]:
        """The envelopes that the handler dispatched through the context, in order."""
        return [dispatch.envelope for dispatch in self._recorder.dispatches]

    @property
    def progress_updates(self) -> list[tuple[float, str | None]]:
        """The fraction and message of each `progress()` call."""
        return self._local_backend.progress_updates

    @property
    def checkpoints(self) -> list[Mapping[str, Any]]:
        """The state passed to each `checkpoint()` call."""
        return self._local_backend.checkpoints

    @property
    def stream(self) -> list[StreamEntry]:
        """The entries that a reader would receive from the `write_stream()` calls."""
        return self._local_backend.entries

    @property
    def completions(self) -> list[Any]:
        """The result passed to each `complete_in()` call."""
        return self._local_backend.completions

    @property
    def steps_done(self) -> Mapping[str, Any]:
        """The JSON result of each step, sleep, and wait that has returned, by name."""
        entries = self._journal.entries.values()
        return {entry.name: (entry.result or NULL).value for entry in entries if entry.state == StepState.DONE}

    def cancel(self) -> None:
        """Cancel the run, so that each branch of a durable handler gets `RunCanceled`.

        Call it from a step, or before the handler, to test the handler's compensation.
        """
        self._journal.notify(Signal.CANCEL)

    async def _send(self, request: DispatchRequest[R]) -> RunHandle[R]:
        handle = await request.send(self._recorder)
        if not handle.existing:
            for result in islice(self._results.get(request.envelope.job, iter(())), 1):
                encoded = result_codec(result.__class__).with_limit(codec.MAX_SIZE).encode_result(result)
                run = self._recorder._runs[handle.id]
                run.enter(RunState.SUCCEEDED, "succeeded", result=encoded.value, result_details=encoded.details)
        return handle


@overload
def fake_context(**overrides: Unpack[FakeFields]) -> FakeContext[None]: ...


@overload
def fake_context(*, app: AppT, **overrides: Unpack[FakeFields]) -> FakeContext[AppT]: ...


def fake_context(*, app: Any = None, **overrides: Unpack[FakeFields]) -> FakeContext[Any]:
    """Create a context for calling a handler directly in a test, without a runtime.

    While a job runs with this context, `current_tenant()` returns the context's tenant.

    Args:
        app: The value of `ctx.app`.
        **overrides: Fields of the attempt, as listed in `FakeFields`.

    Returns:
        A context that records the handler's calls.

    Raises:
        TypeError: An override is not a field of `FakeFields`.

    Example:
        ```python
        ctx = fake_context(tenant="acme", attempt=3)
        await ctx.progress(0.5, "Halfway")
        assert ctx.progress_updates == [(0.5, "Halfway")]
        ```
    """
    return FakeContext(app, overrides)
