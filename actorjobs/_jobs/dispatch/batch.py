"""Batches, which group runs and trigger callbacks when the runs finish."""

# `Batch` and the `BatchClient` implementations share members that applications must not use.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeAlias, TypeGuard, TypeVar, overload

from typing_extensions import Unpack

from actorjobs._jobs.dispatch.chain import Chain
from actorjobs._jobs.dispatch.envelopes import check_envelope_list, map_envelopes, shared_views
from actorjobs._jobs.dispatch.request import (
    ArgsDispatchable,
    Dispatchable,
    DispatchRequest,
    JobClass,
    RunHandle,
    build_request,
    check_result_stored,
)
from actorjobs._jobs.dispatch.routing import Dispatcher, find_dispatcher, running_handler, with_step_keys
from actorjobs._jobs.options.spec import EnvelopeOptions
from actorjobs._jobs.own_work import marking_own_work
from actorjobs._jobs.tenant import current_tenant
from actorjobs._model.run import Accepted, BatchInfo, Envelope, Run, RunState
from actorjobs._support.validation import check_choice
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from pydantic import BaseModel

PAGE_SIZE: Final = 500

P = TypeVar("P", bound="BaseModel")
R = TypeVar("R")
A = ParamSpec("A")

Callback: TypeAlias = "Envelope | ArgsDispatchable[..., Any]"
"""A job that needs no arguments, or an envelope such as `report.envelope(payload)`."""

Callbacks: TypeAlias = "Callback | Sequence[Callback] | None"
"""The callbacks of a batch, as passed to `then`, `catch`, or `finally_`.

Each callback is a job that needs no arguments, or an envelope such as
`report.envelope(Report(day="monday"))`. Pass a single callback, a list, or `None`.
"""
MatchPrior: TypeAlias = Callable[[Sequence[Envelope]], Awaitable[Sequence[Envelope | Accepted]]]
"""A function that replaces each envelope that an earlier attempt added with its result."""


class BatchClient(Protocol):
    """The methods of a runtime that a `Batch` uses."""

    async def get(self, batch_id: str) -> BatchInfo: ...

    async def _list_tree(self, batch_id: str) -> Sequence[str]:
        """Return the IDs of the batch and its nested batches, depth first."""
        ...

    async def _page(
        self, batch_id: str, state: RunState, *, limit: int, cursor: str | None, intermediate: bool
    ) -> tuple[Sequence[Run], str | None]:
        """Return a page of the batch's runs and the cursor for the next page."""
        ...

    def _fill(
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

    def _skip_to(self, batch: Batch) -> MatchPrior:
        """Return a function that finds the runs added by an earlier attempt."""
        ...


class BatchDispatcher(Dispatcher, Protocol):
    """A dispatcher that also manages batches."""

    @property
    def batches(self) -> BatchClient: ...


def resolve_batch_tenants(batch_tenant: str | None) -> Mapping[str | None, str | None]:
    """Return the tenant substitutions for runs that are added to a batch.

    A run with no tenant, or with the caller's tenant, gets the batch's tenant. Any
    other tenant is kept.
    """
    return dict.fromkeys((None, current_tenant()), batch_tenant)


class Batch:
    """A handle for adding runs to a batch and reading its progress.

    Create a batch with `Runtime.batch`. Leaving the `async with` block seals the batch.
    A sealed batch finishes once all of its runs have finished. Until then, more runs
    can be added, including by the batch's own runs. In a handler, `ctx.batch` is the
    batch that the run belongs to. In a callback, it is the batch that triggered the
    callback. See docs/jobs/workflows.md.

    Attributes:
        id: The ID of the batch.

    Example:
        ```python
        async with runtime.batch("import", then=summarize, catch=alert) as batch:
            for part in range(10):
                await batch.dispatch(import_part, part)
        ```
    """

    __slots__ = ("_dispatcher", "_enter_next", "_first_id", "_is_own", "_is_resumed", "_match_prior", "_tenants", "id")

    def __init__(
        self,
        id: str,
        dispatcher: BatchDispatcher,
        tenants: Mapping[str | None, str | None] | None = None,
        *,
        resumed: bool = False,
        own: bool = False,
    ) -> None:
        """Create a handle. Applications use `Runtime.batch` or `ctx.batch` instead.

        Args:
            id: The ID of the batch.
            dispatcher: The runtime that accepts the runs.
            tenants: Replacements for the tenants of added envelopes.
            resumed: Whether an earlier attempt of the running handler may have added
                runs to the batch.
            own: Whether the caller opened the batch or is one of its callbacks. Without
                a policy, it can then read the runs of every tenant in the batch.
        """
        self.id = id
        self._first_id = id
        """The original ID, which is stable across attempts even if `id` changes."""
        self._is_resumed = resumed
        self._is_own = own
        self._match_prior: MatchPrior | None = None
        self._enter_next: Callable[[], Awaitable[bool]] | None = None
        """A callback that switches `id` to the handler's next batch.

        The callback switches only if an earlier attempt sealed the current batch. It
        returns `True` if it switched.
        """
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
        """Add a run, or all runs of a chain, to the batch.

        Args:
            job: A job, an envelope, or a `Chain`.
            *args: The payload, or the arguments of a job with plain parameters.
            **kwargs: `EnvelopeOptions`, or the keyword arguments of a job with plain
                parameters.

        Returns:
            The handle of the run, or of the last run of a chain.

        Raises:
            RunStateConflict: The batch has finished.
            PayloadInvalid: The payload does not match the job's type.
            InvalidOption: An option is invalid. Batches do not support `tx`.
        """
        if _is_chain(job):
            return job._build_handle(await self._submit_many(self._adopt_chain(job)), self._dispatcher)
        request = self._request(job, *args, **kwargs)
        if not self._is_resumed:
            return await request.send(self._dispatcher)
        [accepted] = await self._submit_many([request.envelope])
        return request.build_handle(accepted, self._dispatcher)

    def dispatch_sync(self, job: Any, /, *args: Any, **kwargs: Any) -> RunHandle[Any]:
        """Add a run or a chain from a `def` handler or another thread. See `dispatch`."""
        if _is_chain(job):
            matches = self._match_sync(self._adopt_chain(job))
            new = [match for match in matches if isinstance(match, Envelope)]
            dispatcher = find_dispatcher(job._envelopes[0].job)
            results = _merge(matches, dispatcher._submit_many_sync(new, None) if new else ())
            return job._build_handle(results, dispatcher)
        request = self._request(job, *args, **kwargs)
        [match] = self._match_sync([request.envelope])
        if isinstance(match, Accepted):
            return request.build_handle(match, self._dispatcher)
        return replace(request, envelope=match).send_sync()  # This thread may have a transaction to join.

    def _match_sync(self, envelopes: Sequence[Envelope]) -> Sequence[Envelope | Accepted]:
        if self._is_resumed and (handler := running_handler.get()) is not None:
            return handler._on_loop(partial(self._match, envelopes))
        return envelopes

    def _request(self, job: Any, /, *args: Any, **kwargs: Any) -> DispatchRequest[Any]:
        request = build_request(job, *args, **kwargs)
        if request.tx is not None:
            raise InvalidOption(
                "Runs cannot be added to a batch with tx=. Instead, use tx= to dispatch a job that fills the batch."
            )
        return replace(request, envelope=self._adopt(request.envelope))

    def _adopt(self, envelope: Envelope) -> Envelope:
        tenant = self._tenants.get(envelope.tenant, envelope.tenant)
        handler = running_handler.get()
        added_by = None if handler is None else (handler.run_id, handler.attempt)
        return envelope.model_copy(update={"batch": self.id, "tenant": tenant, "added_by": added_by})

    def _adopt_chain(self, chain: Chain[Any]) -> list[Envelope]:
        chain._check_tenant()
        return [self._adopt(link) for link in chain._envelopes]

    async def dispatch_many(self, envelopes: Sequence[Envelope]) -> list[RunHandle[Any]]:
        """Add several runs to the batch, as `Runtime.dispatch_many` does.

        The batch cannot finish before all of them have been added.

        Args:
            envelopes: The runs to add, built with `job.envelope` or `job.envelopes`.

        Returns:
            One handle per envelope, in order. Their results are plain JSON values.

        Raises:
            RunStateConflict: The batch has finished.
        """
        members = map_envelopes(check_envelope_list(envelopes), lambda envelope: self._request(envelope).envelope)
        accepted = await self._submit_many(members)
        return [
            build_request(envelope).build_handle(result, self._dispatcher)
            for envelope, result in zip(shared_views(members), accepted, strict=True)
        ]

    async def _submit_many(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        """Dispatch the batch's envelopes, skipping runs that an earlier attempt added."""
        if not self._is_resumed:
            return await self._dispatcher._submit_many(envelopes)
        matches = await self._match(envelopes)
        new = [match for match in matches if isinstance(match, Envelope)]
        return _merge(matches, await self._dispatcher._submit_many(new) if new else ())

    async def _match(self, envelopes: Sequence[Envelope]) -> Sequence[Envelope | Accepted]:
        if self._match_prior is None:
            self._match_prior = self._dispatcher.batches._skip_to(self)
        return await self._match_prior(with_step_keys(envelopes))  # Skipped runs must use up their keys too.

    def batch(
        self,
        name: str,
        *,
        key: str | None = None,
        then: Callbacks = None,
        catch: Callbacks = None,
        finally_: Callbacks = None,
    ) -> AbstractAsyncContextManager[Batch]:
        """Create a nested batch.

        The outer batch does not finish until the nested batch and its callbacks have
        finished. See `Runtime.batch` for details.

        Args:
            name: The name of the nested batch.
            key: An idempotency key. Reusing the name and key reopens the same batch.
            then: The callbacks to run when all runs have succeeded.
            catch: The callbacks to run on the first failure.
            finally_: The callbacks to run when the batch has finished, after `then` or
                `catch`.

        Returns:
            An async context manager that yields the nested batch and seals it on exit.
        """
        tenant = self._tenants.get(current_tenant())
        client = self._dispatcher.batches
        return client._fill(name, key=key, outer=self, tenant=tenant, then=then, catch=catch, finally_=finally_)

    async def progress(self) -> BatchInfo:
        """Fetch the current progress of the batch.

        Returns:
            The batch's name, state, and run counts.
        """
        with marking_own_work(True):  # A member may see the counts, whatever its tenant.
            return await self._dispatcher.batches.get(self.id)

    async def runs(self, state: RunState | str | None = None) -> AsyncIterator[Run]:
        """Iterate over the batch's runs, fetching them 500 at a time.

        The batch's own runs come first, followed by those of each nested batch, at any
        depth and in order of creation. Callbacks are not included.

        Args:
            state: Yield only runs in this state. By default, all runs are yielded,
                grouped by state. `"succeeded"` yields only the last link of each chain,
                whose result is the chain's result. Otherwise, every link is yielded.

        Yields:
            Each run, including its result.

        Raises:
            InvalidOption: `state` is not a run state.
            ResultInvalid: A run succeeded, but its result could not be stored. To list
                such runs, use `runtime.runs.list(batch=...)`.

        Example:
            ```python
            assert ctx.batch is not None
            total = sum([run.result async for run in ctx.batch.runs("succeeded")])
            ```
        """
        states = list(RunState) if state is None else [RunState(check_choice(state, "state", RunState))]
        intermediate = states != [RunState.SUCCEEDED]
        with marking_own_work(self._is_own):
            batch_ids = await self._dispatcher.batches._list_tree(self.id)
        seen: set[str] = set()
        for run_state, batch_id in product(states, batch_ids):
            cursor = None
            is_first = True
            while is_first or cursor is not None:
                with marking_own_work(self._is_own):
                    page, cursor = await self._dispatcher.batches._page(
                        batch_id, run_state, limit=PAGE_SIZE, cursor=cursor, intermediate=intermediate
                    )
                is_first = False
                for run in page:
                    if run.id in seen:
                        continue
                    if len(batch_ids) > 1:  # A deduplicated run can belong to several batches.
                        seen.add(run.id)
                    check_result_stored(run)
                    yield run

    def __repr__(self) -> str:
        return f"<batch {self.id}>"


def _is_chain(job: object) -> TypeGuard[Chain[Any]]:
    return isinstance(job, Chain)


def _merge(matches: Sequence[Envelope | Accepted], accepted: Sequence[Accepted]) -> Sequence[Accepted]:
    """Replace each new envelope with the result of its dispatch."""
    results = iter(accepted)
    return [match if isinstance(match, Accepted) else next(results) for match in matches]
