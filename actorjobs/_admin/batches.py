"""Makes, reads and manages batches: `runtime.batch(...)` and `runtime.batches`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from itertools import groupby
from typing import Any, Final, cast

from actorjobs._admin.audit import Audit, suppress_entries
from actorjobs._admin.filters import check_strings
from actorjobs._admin.runs import LIST_LIMIT, Runs
from actorjobs._codec import decode, encode
from actorjobs._engine.attempt import slot_loan
from actorjobs._engine.dispatch import DispatchPipeline
from actorjobs._engine.services import Services
from actorjobs._jobs import Batch, JobContext, Unique, build_request, check_text, unique_digest
from actorjobs._jobs.context import ContextInternals, current_context, running_context
from actorjobs._jobs.dispatch.batch import PAGE_SIZE, BatchDispatcher, Callback, Callbacks, resolve_batch_tenants
from actorjobs._jobs.dispatch.routing import AcceptMany, Dispatcher, current_step, current_tenant
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL
from actorjobs._model.run import Accepted, BatchInfo, Envelope, Outcome, Run, RunFilter, RunState, new_id
from actorjobs._store import Store
from actorjobs._store.sql.new_rows import fingerprint
from actorjobs._store.workflows.batches import callback_batch_id
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs.errors import DuplicateRun, InvalidOption, PayloadInvalid, PolicyDenied, RunNotFound, RunStateConflict

EVENT_POLL_SECONDS: Final = 0.2


class Batches:
    """The batches of this namespace. `RunNotFound` for one that does not exist."""

    def __init__(
        self,
        core: Services,
        audit: Audit,
        *,
        runs: Runs,
        pipeline: DispatchPipeline,
        dispatcher: BatchDispatcher,
        resolver: DependencyResolver,
    ) -> None:
        self._audit = audit
        self._store = core.store
        self._guard = core.guard
        self._dispatcher = dispatcher
        self._resolver = resolver
        self._pipeline = pipeline
        self._runs = runs

    @asynccontextmanager
    async def fill(
        self,
        name: str,
        *,
        key: str | None = None,
        outer: Batch | None = None,
        tenant: str | None = None,
        then: Callbacks = None,
        catch: Callbacks = None,
        finally_: Callbacks = None,
    ) -> AsyncGenerator[Batch]:
        """See `Runtime.batch`."""
        check_text(name, "the name of a batch", longest=128)
        given = {"then": then, "catch": catch, "finally": finally_}
        callbacks = {word: _envelopes(word, some) for word, some in given.items() if some is not None}
        if key is not None:
            check_text(key, "the key of a batch", longest=255)
        if tenant is not None:
            check_tenant(tenant)
        tenant = tenant or current_tenant()
        tenants, handler, alike = resolve_batch_tenants(tenant), running_context() if key is None else None, ""
        has_steps = False
        if handler is not None:
            calls = sorted((word, one.job, fingerprint(one)) for word, some in callbacks.items() for one in some)
            rounds, has_steps = await self._rounds(handler)
            around = None if outer is None else outer.first_id
            alike = encode([name, tenant, calls, around, len(rounds), current_step.get()])

        async def enter() -> tuple[str, bool]:
            """The id of the next batch, and whether an earlier attempt of this handler has made it."""
            own_id = new_id()

            async def make(known: str | None, key: str | None) -> str:
                nonlocal own_id
                if known is None:
                    return await self._open(own_id, name, outer, tenant=tenant, key=key)
                own_id = known  # what it has dispatched to it is recorded, too
                await self._store.batches.resume_filling(known)
                return known

            batch_id = await (make(None, key) if handler is None else ContextInternals(handler).make_batch(alike, make))
            if callbacks:
                await self._note(batch_id, callbacks, tenants)
            return batch_id, handler is not None and batch_id != own_id and not has_steps

        batch_id, is_again = await enter()
        batch = Batch(batch_id, self._dispatcher, tenants, resumed=is_again)
        if is_again:
            earlier = _Earlier(self._store, batch, self._dispatcher, enter=enter)
            batch.accept_rest, batch.enter_next = earlier.accept_rest, earlier.enter_next
        yield batch
        await self._seal(batch.id)

    async def _open(self, own_id: str, name: str, outer: Batch | None, *, tenant: str | None, key: str | None) -> str:
        parent = None if outer is None else outer.id
        try:
            return await self._store.batches.open(own_id, name, parent=parent, tenant=tenant, key=key)
        except RunStateConflict:  # the batch around it is over
            if outer is None or outer.enter_next is None or not await outer.enter_next():
                raise
        return await self._open(own_id, name, outer, tenant=tenant, key=key)

    async def _rounds(self, handler: JobContext[Any]) -> tuple[Sequence[datetime], bool]:
        """When a handler has ended with `Snooze`, after which it begins anew unless it had not left a batch; whether it
        has steps. Then it goes on, and each dispatch is a step."""
        if handler.attempt == 1 or (await self._store.steps.list_for_runs([handler.run_id]))[0]:
            return (), handler.attempt > 1
        attempts = await self._store.runs.attempts(handler.run_id)
        ended = next((one.ended_at for one in reversed(attempts) if one.ended_at), None)
        made = ended and await self._store.batches.interrupted(handler.run_id, ended)
        if made:  # the attempt that made it has not ended its round
            attempts = [one for one in attempts if (one.started_at or made) <= made][:-1]
        return [
            one.ended_at for one in attempts if one.outcome in (Outcome.SNOOZED, Outcome.SUSPENDED) and one.ended_at
        ], False

    def skip_to(self, batch: Batch) -> AcceptMany:
        """See `BatchClient`."""
        earlier: list[_Earlier] = []

        async def accept_rest(envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
            handler = current_context()
            if not earlier:
                rounds, has_steps = await self._rounds(handler)
                if has_steps:
                    batch.is_resumed = False
                    return await self._dispatcher.accept_many(envelopes)
                since = max(rounds, default=None)
                earlier.append(_Earlier(self._store, batch, self._dispatcher, parent=handler.run_id, since=since))
            return await earlier[0].accept_rest(envelopes)

        return accept_rest

    async def _note(
        self, batch_id: str, callbacks: Mapping[str, Sequence[Envelope]], tenants: Mapping[str | None, str | None]
    ) -> None:
        """Keep the callbacks with the batch, which dispatches them when they are due. Middleware, policy and traces see
        them now."""

        async def commit(envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
            by_word = groupby(envelopes, lambda one: (one.batch or "").partition(":")[0])
            await self._store.batches.set_callbacks(batch_id, {word: [*some] for word, some in by_word})
            return [Accepted(run_id=one.id, existing=False) for one in envelopes]

        def tied(one: Envelope, word: str) -> Envelope:
            own = {"id": new_id(), "batch": f"{word}:{batch_id}", "tenant": tenants.get(one.tenant, one.tenant)}
            return one.model_copy(update=own | {"unique": None})  # callbacks are never merged with others

        envelopes = [tied(one, word) for word, some in callbacks.items() for one in some]
        await self._pipeline.accept_many(envelopes, commit=commit)

    async def seal(self, batch_id: str) -> BatchInfo:
        """Let a batch end whose filling was given up: with the runs that it has."""
        info = await self.get(batch_id)
        await self._guard.batch("cancel", info.tenant)
        await self._seal(batch_id)
        await self._audit.record_done("seal", f"batch {batch_id}", tenant=info.tenant)
        return await self.get(batch_id)

    async def _seal(self, batch_id: str) -> None:
        await self._store.batches.seal(batch_id)
        self._resolver.schedule_check(batch_ids=[batch_id])

    async def get(self, batch_id: str) -> BatchInfo:
        """The batch with its progress, which is counted now."""
        info = await self._store.batches.get(batch_id)
        await self._guard.runs(tenant=info.tenant)
        return info

    async def list(
        self, *, name: str | None = None, limit: int = LIST_LIMIT, cursor: str | None = None
    ) -> Sequence[BatchInfo]:
        """The newest batches first. The id of the last one is the `cursor` for the next page."""
        found = await self._store.batches.list(name=name, limit=limit, cursor=cursor)
        return [info for info in found if await self._guard.may_list(info.tenant)]

    async def events(self, batch_id: str) -> AsyncIterator[BatchInfo]:
        """The progress each time it has changed, until the batch has ended."""
        seen: BatchInfo | None = None
        with slot_loan.get():
            while True:
                info = await self.get(batch_id)
                if info != seen:
                    yield info
                if info.ended_at is not None:
                    return
                seen = info
                await asyncio.sleep(EVENT_POLL_SECONDS)

    async def page(
        self, batch_id: str, state: RunState, *, limit: int, cursor: str | None
    ) -> tuple[Sequence[Run], str | None]:
        """Runs of the batch in the order of their dispatch, and the cursor of the next page. Those that were there
        before they were added come last."""
        for tenant in (await self._store.batches.tenants([batch_id])).values() if self._guard.is_on else ():
            await self._guard.runs(tenant=tenant)
        where = RunFilter(batch=batch_id, state=(state,))
        page = await self._store.runs.list(where, limit=limit, cursor=cursor, oldest_first=True)
        found = [*page]
        if page.cursor is None:
            others = await self._store.runs.get_each(await self._store.batches.list_adopted_runs(batch_id))
            found += [run for run in others if isinstance(run, Run) and run.state is state]
        return [run for run in found if await self._guard.may_read(run)], page.cursor

    async def cancel(self, batch_id: str, *, reason: str | None = None, by: str | None = None) -> BatchInfo:
        """Cancel all runs of the batch, and whatever waits for its success or its first failure. `finally_` still
        runs."""
        info = await self.get(batch_id)
        await self._guard.batch("cancel", info.tenant)
        check_strings(reason=reason, by=by)
        await self._audit.record_start("cancel", f"batch {batch_id}", reason=reason, by=by, tenant=info.tenant)
        if info.ended_at is None:
            await self._store.batches.cancel(batch_id)
            self._resolver.schedule_check(batch_ids=[batch_id])
        why = f"it waited for {batch_id}, which was canceled" + (f": {reason}" if reason else "")
        with suppress_entries():
            for run_id in await self._store.dependencies.list_dependents(batch_id):
                await self._runs.cancel(run_id, reason=why, by=by)
            for inner in await self._store.batches.list_unfinished_children(batch_id):
                await self.cancel(inner, reason=reason, by=by)
            for own in (batch_id, f"then:{batch_id}"):
                await self._runs.cancel_many(batch=own, reason=reason, by=by)
        return await self.get(batch_id)

    async def retry(self, batch_id: str, *, reason: str | None = None, by: str | None = None) -> BatchInfo:
        """Retry what has failed or was canceled. Then the batch goes on."""
        info = await self.get(batch_id)
        await self._guard.batch("retry", info.tenant)
        check_strings(reason=reason, by=by)
        await self._audit.record_start("retry", f"batch {batch_id}", reason=reason, by=by, tenant=info.tenant)
        async with self._runs.hold_batch(batch_id):
            await self._store.dependencies.resume(batch_id)
            with suppress_entries():
                for inner in await self._store.batches.list_unfinished_children(batch_id):
                    await self.retry(inner, reason=reason, by=by)
                for own in (batch_id, *callback_batch_id(batch_id)):
                    await self._runs.retry_many(batch=own, reason=reason, by=by)
                for run_id in await self._store.batches.list_adopted_runs(batch_id):
                    # It has not failed, is gone, has another run in its place, or belongs to somebody else.
                    with suppress(RunStateConflict, RunNotFound, DuplicateRun, PolicyDenied):
                        await self._runs.retry(run_id, reason=reason, by=by)
        return await self.get(batch_id)


def _envelopes(word: str, callbacks: Callback | Sequence[Callback]) -> Sequence[Envelope]:
    """The runs that callbacks ask for."""
    given = callbacks if isinstance(callbacks, list | tuple) else [cast("Callback", callbacks)]
    try:
        envelopes = [build_request(callback).envelope for callback in given]
    except (TypeError, PayloadInvalid):
        raise InvalidOption(f"{word} takes a job without arguments, or job.envelope(payload)") from None
    if any(one.after or one.idempotency_key is not None for one in envelopes):
        raise InvalidOption(f"{word} starts when its batch gets there, and once: leave out after= and idempotency_key=")
    return envelopes


class _Earlier:
    """What earlier attempts of a handler have dispatched to a batch. Its runs are read as they are needed, in order."""

    def __init__(
        self,
        store: Store,
        batch: Batch,
        dispatcher: Dispatcher,
        *,
        enter: Callable[[], Awaitable[tuple[str, bool]]] | None = None,
        parent: str | None = None,
        since: datetime | None = None,
    ) -> None:
        """`enter` goes on to the next batch that the handler has made or makes; None if there is only this one, to
        which others have dispatched, too. Then the runs have this `parent`."""
        self._store, self._batch, self._dispatcher = store, batch, dispatcher
        self._enter, self._parent, self._since = enter, parent, since
        self._is_over = False
        """Whether the batch has nothing that this attempt has not come to."""
        self._found: dict[str, str | None] = {}
        """By the ids of this attempt's envelopes, the runs of the earlier ones; None for what is new."""
        self._failed = set[str]()
        self._taken: dict[object, Run] = {}
        """The runs that were found, by key or unique place. Others with the same one may have been dropped."""
        self._begin()

    def _begin(self) -> None:
        self._left: list[Run] = []
        """The runs that this attempt has not come to."""
        self._cursor: str | None = None
        self._is_at_end = self._is_over

    async def accept_rest(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        """Dispatch what earlier attempts have not, in one transaction."""
        while new := await self._new(envelopes):
            is_only_failed = self._failed.issuperset(one.id for one in new)
            if is_only_failed or not await self.enter_next():
                break
        answers = iter(await self._dispatcher.accept_many([*map(self._inside, new)]) if new else ())
        earlier = (self._found[one.id] for one in envelopes)
        return [next(answers) if run_id is None else Accepted(run_id=run_id, existing=True) for run_id in earlier]

    async def enter_next(self) -> bool:
        """Go on to the next batch if an earlier attempt had left this one: what is new was not in it."""
        if self._enter is None or self._is_over:
            return False
        if (await self._store.batches.get(self._batch.id)).sealed_at is None:
            return False
        self._batch.id, is_again = await self._enter()
        self._is_over = not is_again
        self._begin()
        return True

    async def _new(self, envelopes: Sequence[Envelope]) -> Sequence[Envelope]:
        for envelope in envelopes:
            if self._found.get(envelope.id) is None:
                waits_for_new = any(self._found.get(after.id, after.id) is None for after in envelope.after)
                self._found[envelope.id] = None if waits_for_new else await self._find(envelope)
        return [one for one in envelopes if self._found[one.id] is None]

    def _inside(self, envelope: Envelope) -> Envelope:
        """The envelope in the present batch, waiting for the runs that there are."""
        after = tuple(one.model_copy(update={"id": self._found.get(one.id) or one.id}) for one in envelope.after)
        return envelope.model_copy(update={"after": after, "batch": self._batch.id})

    async def _find(self, envelope: Envelope) -> str | None:
        """The run of this envelope, which is not found again."""
        place, index = _place_of(envelope), 0
        if place in self._taken and _still_answers(self._taken[place], envelope):
            return self._taken[place].id
        while await self._has(index):
            if _is_of(self._left[index], envelope):
                run = self._left.pop(index)
                if envelope.idempotency_key is None or run.state not in REOPENABLE:
                    if place is not None:
                        self._taken[place] = run
                    return run.id
                self._failed.add(envelope.id)  # the key decides whether a new run takes its place
                return None
            index += 1
        # If it replaces the payload of a run, that run is no answer to later envelopes.
        self._left = [run for run in self._left if not _is_twin(run, envelope)]
        return None

    async def _has(self, index: int) -> bool:
        while index >= len(self._left) and not self._is_at_end:
            if self._cursor is None and self._enter is not None:  # first of all
                others = await self._store.runs.get_each(await self._store.batches.list_adopted_runs(self._batch.id))
                self._left += [run for run in others if isinstance(run, Run)]
            where = RunFilter(batch=self._batch.id, parent=self._parent, since=self._since)
            page = await self._store.runs.list(where, limit=PAGE_SIZE, cursor=self._cursor, oldest_first=True)
            self._left += page
            self._cursor = page.cursor
            if page.cursor is None:
                self._parent = self._parent and await self._replayed(self._parent)
                self._is_at_end = self._parent is None
        return index < len(self._left)

    async def _replayed(self, run_id: str) -> str | None:
        """The failed run whose place this one has taken, and whose work it does not do again."""
        run, *_ = await self._store.runs.get_each([run_id])
        old, *_ = await self._store.runs.get_each([run.replay_of]) if isinstance(run, Run) and run.replay_of else [None]
        return old.id if isinstance(old, Run) and old.state in REOPENABLE else None


def _place_of(envelope: Envelope) -> object:
    """What no two runs have: the key, or the unique place. None if there may be any number."""
    own = envelope.idempotency_key, None if envelope.unique is None else unique_digest(envelope)
    return None if own == (None, None) else (envelope.job, envelope.tenant, *own)


def _still_answers(run: Run, envelope: Envelope) -> bool:
    """Whether the store answers with a run that has the place of this envelope."""
    if envelope.unique is None or envelope.idempotency_key is not None:
        return True
    rule = Unique.from_json(envelope.unique)
    return rule.on_conflict != "replace" and (rule.period is not None or run.state not in TERMINAL)


def _is_twin(run: Run, envelope: Envelope) -> bool:
    """Whether both have the same unique place."""
    if envelope.unique is None or run.job != envelope.job or envelope.tenant not in (None, run.tenant):
        return False
    digest = unique_digest(envelope)
    return digest is not None and Unique.from_json(envelope.unique).digest(run.payload, run.constructor_args) == digest


def _is_of(run: Run, envelope: Envelope) -> bool:
    """Whether the run does what the envelope asks for. It may have taken more of its payload from another run."""
    given, real = decode(encode(envelope.payload)), run.payload
    if any(after.input_fields is not None for after in envelope.after) and isinstance(given, dict | None):
        is_same = isinstance(real, dict) and (given or {}).items() <= real.items()
    else:
        is_same = given == real
    is_kin = run.job == envelope.job and envelope.tenant in (None, run.tenant)
    return is_kin and is_same and run.constructor_args == envelope.constructor_args
