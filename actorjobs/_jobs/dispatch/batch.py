"""`Batch`: runs that belong together, as code sees them that fills the batch or runs in it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeAlias, TypeVar, overload

from typing_extensions import Unpack

from actorjobs._jobs.dispatch.envelopes import map_envelopes, outline
from actorjobs._jobs.dispatch.request import (
    ArgsDispatchable,
    Dispatchable,
    DispatchRequest,
    JobClass,
    RunHandle,
    build_request,
    check_result_stored,
)
from actorjobs._jobs.dispatch.routing import AcceptMany, Dispatcher, accept_once, current_tenant, running_handler
from actorjobs._jobs.options.spec import EnvelopeOptions
from actorjobs._model.run import Accepted, BatchInfo, Envelope, Run, RunState
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from pydantic import BaseModel

    from actorjobs._jobs.dispatch.chain import Chain

PAGE_SIZE: Final = 500

P = TypeVar("P", bound="BaseModel")
R = TypeVar("R")
A = ParamSpec("A")

Callback: TypeAlias = "Envelope | ArgsDispatchable[..., Any]"
"""A job that is performed without arguments, or an envelope, as in `then=report.envelope(Report(day="monday"))`."""

Callbacks: TypeAlias = "Callback | Sequence[Callback] | None"


class BatchClient(Protocol):
    """The methods of a runtime that a `Batch` uses."""

    async def get(self, batch_id: str) -> BatchInfo: ...

    async def page(
        self, batch_id: str, state: RunState, *, limit: int, cursor: str | None
    ) -> tuple[Sequence[Run], str | None]:
        """Runs of the batch, and the cursor of the next page."""
        ...

    def fill(
        self,
        name: str,
        *,
        key: str | None,
        outer: Batch | None,
        tenant: str | None,
        then: Callbacks,
        catch: Callbacks,
        finally_: Callbacks,
    ) -> AbstractAsyncContextManager[Batch]: ...

    def skip_to(self, batch: Batch) -> AcceptMany:
        """Dispatches to the batch what an earlier attempt of the running handler has not."""
        ...


class BatchDispatcher(Dispatcher, Protocol):
    """A dispatcher that also manages batches."""

    @property
    def batches(self) -> BatchClient: ...


def resolve_batch_tenants(batch_tenant: str | None) -> Mapping[str | None, str | None]:
    """What is dispatched to a batch belongs to the batch's tenant, and not to that of the caller, unless it names a
    third one."""
    return dict.fromkeys((None, current_tenant()), batch_tenant)


class Batch:
    """A batch to which runs can be added until it is over. In a handler, `ctx.batch` is the one that its run is in, or
    whose callback it is."""

    __slots__ = ("_dispatcher", "_tenants", "accept_rest", "enter_next", "first_id", "id", "is_resumed")

    def __init__(
        self,
        id: str,
        dispatcher: BatchDispatcher,
        tenants: Mapping[str | None, str | None] | None = None,
        *,
        resumed: bool = False,
    ) -> None:
        """`tenants` has, by the tenant of an envelope, the one that takes its place: see `resolve_batch_tenants`. `is_again`: an
        earlier attempt of the running handler may have dispatched to the batch."""
        self.id = id
        self.first_id = id
        """The same in each attempt of a handler. `id` changes if `enter_next` does something."""
        self.is_resumed = resumed
        self.accept_rest: AcceptMany | None = None
        """Goes past what an earlier attempt has dispatched."""
        self.enter_next: Callable[[], Awaitable[bool]] | None = None
        """Makes this the next batch of the handler if an earlier attempt had left the present one. False if not."""
        self._dispatcher = dispatcher
        self._tenants = tenants or {}

    @overload
    async def dispatch(
        self, job: Dispatchable[P, R], payload: P, /, **options: Unpack[EnvelopeOptions]
    ) -> RunHandle[R]: ...

    @overload
    async def dispatch(
        self, job: JobClass[P, R], payload: P, /, **options: Unpack[EnvelopeOptions]
    ) -> RunHandle[R]: ...

    @overload
    async def dispatch(self, job: ArgsDispatchable[A, R], /, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]: ...

    @overload
    async def dispatch(self, job: Chain[R], /) -> RunHandle[R]: ...

    async def dispatch(self, job: Any, /, *args: Any, **kwargs: Any) -> RunHandle[Any]:
        """Add a run, or all runs of a chain. `RunStateConflict` when the batch is over."""
        dispatch_chain = getattr(job, "dispatch_in", None)
        if dispatch_chain is not None:
            handle: RunHandle[Any] = await dispatch_chain(self._inside, self._dispatcher, self.accept_many)
            return handle
        request = self._request(job, *args, **kwargs)
        if not self.is_resumed:
            return await request.send(self._dispatcher)
        [answer] = await self.accept_many([request.envelope])
        return request.build_handle(answer, self._dispatcher)

    def dispatch_sync(self, job: Any, /, *args: Any, **kwargs: Any) -> RunHandle[Any]:
        """`dispatch` from a `def` handler, or another thread without the event loop."""
        if self.is_resumed and (handler := running_handler.get()) is not None:
            return handler.on_loop(lambda: self.dispatch(job, *args, **kwargs))
        return self._request(job, *args, **kwargs).send_sync()

    def _request(self, job: Any, /, *args: Any, **kwargs: Any) -> DispatchRequest[Any]:
        request = build_request(job, *args, **kwargs)
        if request.tx is not None:
            raise InvalidOption("a batch cannot wait for a transaction: with tx= dispatch a job that fills the batch")
        return replace(request, envelope=self._inside(request.envelope))

    def _inside(self, envelope: Envelope) -> Envelope:
        tenant = self._tenants.get(envelope.tenant, envelope.tenant)
        return envelope.model_copy(update={"batch": self.id, "tenant": tenant})

    async def dispatch_many(self, envelopes: Sequence[Envelope]) -> list[RunHandle[Any]]:
        """Add all of these runs or none, in one transaction."""
        inside = map_envelopes(envelopes, lambda envelope: self._request(envelope).envelope)
        accepted = await self.accept_many(inside)
        return [
            build_request(envelope).build_handle(answer, self._dispatcher)
            for envelope, answer in zip(outline(inside), accepted, strict=True)
        ]

    async def accept_many(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        """Dispatch envelopes that are made for this batch, unless an earlier attempt has done it."""
        if not self.is_resumed:
            return await self._dispatcher.accept_many(envelopes)
        if self.accept_rest is None:
            self.accept_rest = self._dispatcher.batches.skip_to(self)
        return await accept_once(envelopes, self.accept_rest)

    def batch(
        self,
        name: str,
        *,
        key: str | None = None,
        then: Callbacks = None,
        catch: Callbacks = None,
        finally_: Callbacks = None,
    ) -> AbstractAsyncContextManager[Batch]:
        """A batch inside this one, which is not over before that and its callbacks are. See `Runtime.batch`."""
        tenant, keeper = self._tenants.get(current_tenant()), self._dispatcher.batches
        return keeper.fill(name, key=key, outer=self, tenant=tenant, then=then, catch=catch, finally_=finally_)

    async def progress(self) -> BatchInfo:
        """The batch's name, its state, and how many of its runs are over."""
        return await self._dispatcher.batches.get(self.id)

    async def runs(self, state: RunState | str | None = None) -> AsyncIterator[Run]:
        """The runs of the batch with their results, read in pages: `async for run in ctx.batch.runs("succeeded")`.
        Without a state, those of one state after the other.

        Raises:
            ResultInvalid: A run succeeded, but its result could not be stored. To list
                such runs, use `runtime.runs.list(batch=...)`.
        """
        for one in RunState if state is None else (RunState(state),):
            cursor, is_first = None, True
            while is_first or cursor is not None:
                page, cursor = await self._dispatcher.batches.page(self.id, one, limit=PAGE_SIZE, cursor=cursor)
                is_first = False
                for run in page:
                    check_result_stored(run)
                    yield run

    def __repr__(self) -> str:
        return f"<batch {self.id}>"
