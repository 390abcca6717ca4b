"""Takes dispatches to the store: middleware, checks, policy and trace, then the commit, then notices to workers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial

from actorjobs._engine.extensions import Authorizer
from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._engine.services import Services
from actorjobs._jobs.dispatch.envelopes import Envelopes, map_envelopes, outline
from actorjobs._jobs.dispatch.routing import inherited_fields
from actorjobs._jobs.envelope_validation import validate_envelope
from actorjobs._jobs.middleware import DispatchMiddleware, DispatchNext
from actorjobs._jobs.registry import Registry
from actorjobs._model.run import Accepted, Envelope, in_trace, new_traceparent
from actorjobs._model.transaction import Transaction
from actorjobs._tasks import start_task
from actorjobs.errors import ActorJobsError, InvalidOption, StoreUnavailable
from actorjobs.telemetry._metrics.runs import RunMetrics

AcceptAll = Callable[[Sequence[Envelope]], Awaitable[Sequence[Accepted]]]


class DispatchPipeline:
    """What every dispatch goes through. It is answered when its run is committed, or, with `tx`, when its run is part
    of the caller's transaction."""

    def __init__(
        self, core: Services, *, writer: GroupCommitWriter, metrics: RunMetrics | None, authorize: Authorizer | None
    ) -> None:
        self._authorize = authorize
        self._context = core
        self._middleware = core.hooks.dispatch_middleware
        self._writer = writer
        self._metrics = metrics

    async def accept(
        self, envelope: Envelope, tx: Transaction | None = None, *, is_replay: bool = False, is_inner: bool = False
    ) -> Accepted:
        """Accept one envelope. For a replay, the policy was asked about the old run already. With `is_inner`, all
        middleware has passed it on."""
        core = self._context
        if self._middleware and not is_inner:

            async def accept(given: Envelope) -> Accepted:
                # What a middleware has changed is checked like an envelope made by hand.
                sound = given if given is envelope else check_envelope(given, core.registry)
                return await self.accept(sound, tx, is_replay=is_replay, is_inner=True)

            return await _around(accept, self._middleware)(envelope)
        envelope = complete_envelope(envelope, core.registry)
        with core.tracer.sending([envelope]) if self._is_tracing else nullcontext([envelope]) as traced:
            if self._authorize and not is_replay:
                await self._authorize(traced[0])
            [accepted] = await self._commit(traced, tx)
            if accepted.existing:
                core.tracer.mark_existing(accepted)
            return accepted

    @property
    def _is_tracing(self) -> bool:
        """Whether a dispatch from here gets a span, or goes on with the trace of the caller."""
        tracer = self._context.tracer
        return tracer.is_on or tracer.current_span() is not tracer.no_span

    async def accept_many(
        self, envelopes: Sequence[Envelope], tx: Transaction | None = None, *, commit: AcceptAll | None = None
    ) -> Sequence[Accepted]:
        """Accept all or none, in one transaction. The error of a bad envelope names its index. `commit` stores them in
        another way."""
        core = self._context
        # Does anything here treat a run by its payload, or give each run a span?
        looks_at_each = self._middleware or self._authorize or core.registry.reads_payloads or self._is_tracing
        if isinstance(envelopes, Envelopes) and not looks_at_each:
            return await self._commit(map_envelopes(envelopes, partial(complete_envelope, registry=core.registry)), tx)
        envelopes = list(envelopes)
        accept_all = partial(self._accept_all, commit=commit or partial(self._commit, tx=tx))
        if self._middleware and envelopes:
            return await _Together(self._middleware).accept(envelopes, accept_all)
        return await accept_all(envelopes)

    async def _accept_all(self, envelopes: Sequence[Envelope], *, commit: AcceptAll) -> Sequence[Accepted]:
        ready: list[Envelope] = []
        for index, envelope in enumerate(envelopes):
            try:
                ready.append(prepare_envelope(envelope, self._context.registry))
                if self._authorize:
                    await self._authorize(ready[-1])
            except ActorJobsError as error:
                raise type(error)(f"envelope {index}: {error}") from None
        if not ready:
            return []
        with self._context.tracer.sending(ready, is_batch=True) as traced:
            return await commit(traced)

    async def _commit(self, envelopes: Sequence[Envelope], tx: Transaction | None = None) -> Sequence[Accepted]:
        """Store all or none. A single one shares its commit with others that are dispatched at the same time."""
        with self._metrics.sending(outline(envelopes)) if self._metrics else nullcontext(list[Accepted]()) as answers:
            try:
                if tx is None and len(envelopes) == 1:
                    answers.append(await self._writer.accept(envelopes[0]))
                    return answers
                answers.extend(await self._context.store.dispatches.insert_all(envelopes, tx))
            except StoreUnavailable as error:
                raise annotate_uncertain_dispatch(error) from error
        dispatches = list(zip(outline(envelopes), answers, strict=True))
        if tx is None:
            self._context.events.accepted(dispatches)
        else:
            self._context.events.accepted_in(tx, dispatches)
        return answers

    def accept_in(self, envelopes: Sequence[Envelope], tx: Transaction) -> Sequence[Accepted]:
        """Accept all or none in the caller's synchronous transaction and in the caller's thread."""
        core = self._context
        if self._authorize or self._middleware:
            raise InvalidOption("a policy and dispatch middleware run on the loop: use `await dispatch(..., tx=...)`")
        with core.tracer.sending([complete_envelope(one, core.registry) for one in envelopes], is_batch=True) as traced:
            with self._metrics.sending(traced) if self._metrics else nullcontext(list[Accepted]()) as answers:
                answers.extend(core.store.dispatches.insert_in(traced, tx))
            core.events.accepted_in(tx, list(zip(traced, answers, strict=True)))
            if len(answers) == 1 and answers[0].existing:
                core.tracer.mark_existing(answers[0])
            return answers


def prepare_envelope(envelope: Envelope, registry: Registry) -> Envelope:
    """The envelope, checked, as it will be stored."""
    return complete_envelope(check_envelope(envelope, registry), registry)


def check_envelope(envelope: Envelope, registry: Registry) -> Envelope:
    """The envelope itself. `InvalidOption` or `PayloadInvalid` for what no dispatch would have built."""
    job = getattr(envelope, "job", None)
    definition = registry.jobs.get(job) if isinstance(job, str) else None
    if definition is not None and envelope in definition.validated:
        return envelope
    return validate_envelope(envelope, definition)


def complete_envelope(envelope: Envelope, registry: Registry) -> Envelope:
    """The envelope as it will be stored. `UnknownQueue` for a registered job on a queue that was not declared."""
    if envelope.queue not in registry.queue_names and envelope.job in registry.jobs:
        registry.check_queue(envelope.queue)
    if envelope.traceparent is None:  # it was made by hand
        envelope = in_trace(envelope, inherited_fields().get("traceparent") or new_traceparent())
    return registry.complete(envelope)


def annotate_uncertain_dispatch(error: StoreUnavailable) -> StoreUnavailable:
    """The error, with whether the dispatch may have been accepted."""
    known = "Nothing was accepted"
    if error.may_have_committed:
        known = "It may have accepted the dispatch: repeat that with the same idempotency key, or the same envelope"
    told = type(error)(f"{error}. {known}")
    told.may_have_committed = error.may_have_committed
    return told


def _around(accept: DispatchNext, middleware: Sequence[DispatchMiddleware]) -> DispatchNext:
    """`accept` with all middleware around it. The first one is outermost."""
    for one in reversed(middleware):
        accept = _link(one, accept)
    return accept


def _link(one: DispatchMiddleware, call_next: DispatchNext) -> DispatchNext:
    async def accept(envelope: Envelope) -> Accepted:
        return await one(envelope, call_next)

    return accept


class _Together:
    """Runs many envelopes through the middleware at once. Each waits where it would be accepted. When all have arrived
    there, or have failed, they are accepted in one transaction."""

    def __init__(self, middleware: Sequence[DispatchMiddleware]) -> None:
        self._middleware = middleware
        self._parked: dict[int, tuple[Envelope, asyncio.Future[Accepted]]] = {}
        self._under_way: set[int] = set()
        self._all_there = asyncio.Event()

    async def accept(self, envelopes: Sequence[Envelope], accept_all: AcceptAll) -> list[Accepted]:
        """The answers in order. If a middleware or `accept_all` fails, its error is raised and no envelope is
        accepted."""
        self._under_way.update(range(len(envelopes)))
        tasks = [start_task(self._one(index, envelope)) for index, envelope in enumerate(envelopes)]
        try:
            await self._all_there.wait()
            for task in tasks:
                if task.done():
                    task.result()
            indices = sorted(self._parked)
            answers = await accept_all([self._parked[index][0] for index in indices])
            for index, answer in zip(indices, answers, strict=True):
                self._parked[index][1].set_result(answer)
            return list(await asyncio.gather(*tasks))
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _one(self, index: int, envelope: Envelope) -> Accepted:
        def park(envelope: Envelope) -> Awaitable[Accepted]:
            if index not in self._parked:
                self._parked[index] = (envelope, asyncio.get_running_loop().create_future())
                self._arrive(index)
            return self._parked[index][1]

        try:
            return await _around(park, self._middleware)(envelope)
        finally:
            self._arrive(index)

    def _arrive(self, index: int) -> None:
        self._under_way.discard(index)
        if not self._under_way:
            self._all_there.set()
