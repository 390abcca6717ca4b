"""Waiting for other runs and for batches."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from actorjobs._model.run import After, BatchState, Envelope, Outcome, RunState, new_id
from actorjobs._store import Store
from actorjobs._store.records import UnblockResult
from actorjobs._support.clock import Clock
from actorjobs.errors import RunNotFound, RunStateConflict
from tests.store.conformance.retention import KEEP_NOTHING, purge
from tests.store.conformance.support import StoreSetting, Travel, accepted, end, envelope, take, taken


def after(*ids: str, input_fields: tuple[str, ...] | None = None, **fields: Any) -> Envelope:
    return envelope(after=[After(id=one, input_fields=input_fields) for one in ids], **fields)


async def release(store: Store, *run_ids: str) -> UnblockResult:
    return await store.dependencies.unblock(run_ids, ())


async def settled(store: Store, *batch_ids: str) -> None:
    """Look after these batches until there is nothing to do."""
    while batch_ids:
        batch_ids = tuple((await store.dependencies.unblock((), batch_ids)).batches)


class Waiting(StoreSetting):
    @pytest.mark.core
    async def test_a_run_starts_once_after_the_last_it_waits_for(self, store: Store, twin: Store) -> None:
        first, second = await taken(store), await taken(store)
        [later] = await accepted(store, after(first.run_id, second.run_id, payload={"n": 2}))
        assert (await store.runs.get(later)).is_blocked
        await end(store, first)
        assert await release(store, first.run_id) == UnblockResult()
        assert await take(store) == []
        await end(store, second)
        # Whoever sees one of the ends may look at the same moment.
        looks = [release(one, claim.run_id) for one in (store, twin) for claim in (first, second)]
        released = await asyncio.gather(*looks)
        assert sum(len(one.queues) for one in released) >= 1
        [claim] = await take(store)
        assert (claim.run_id, claim.attempt) == (later, 1)
        await end(store, claim)
        assert await release(store, first.run_id, second.run_id) == UnblockResult()
        assert await take(store) == []

    @pytest.mark.core
    async def test_a_sweep_finds_what_was_not_released(self, store: Store, foreign: Store) -> None:
        one = await taken(store)
        [later] = await accepted(store, after(one.run_id))
        assert await store.dependencies.sweep() == UnblockResult()
        await end(store, one)
        assert await foreign.dependencies.sweep() == UnblockResult()
        assert (await store.dependencies.sweep()).queues == {"suite": 1}
        assert [claim.run_id for claim in await take(store)] == [later]
        assert await store.dependencies.sweep() == UnblockResult()

    async def test_what_can_never_come_cancels_those_that_wait(self, store: Store) -> None:
        canceled, deleted, dead = [await taken(store) for _ in range(3)]
        waiting = await accepted(store, *(after(one.run_id) for one in (canceled, deleted, dead)))
        await store.runs.cancel(canceled.run_id, None, None)
        await end(store, canceled, Outcome.CANCELED)
        await end(store, deleted)
        await store.runs.delete(deleted.run_id)
        await end(store, dead, Outcome.FAILED, permanent=True)
        released = await release(store, *(one.run_id for one in (canceled, deleted, dead)))
        assert {mark.run_id for mark in released.canceled} == {*waiting[:2]}
        runs = [await store.runs.get(run_id) for run_id in waiting]
        assert [run.state for run in runs] == [RunState.CANCELED, RunState.CANCELED, RunState.SCHEDULED]
        assert runs[0].reason == f"it waited for {canceled.run_id}, which was canceled"
        assert runs[1].reason == f"it waited for {deleted.run_id}, which was deleted"
        # A dead letter can be retried, and then it goes on.
        await store.runs.reopen(dead.run_id, None, None)
        [claim] = await take(store, queue=dead.queue)
        await end(store, claim)
        assert (await release(store, dead.run_id)).queues == {"suite": 1}

    async def test_a_canceled_run_that_is_retried_waits_again(self, store: Store) -> None:
        one = await taken(store)
        [later] = await accepted(store, after(one.run_id))
        await store.runs.cancel(later, None, None)
        assert (await store.runs.reopen(later, None, None)).is_blocked
        assert await take(store) == []
        await end(store, one)
        await store.dependencies.sweep()
        assert len(await take(store)) == 1

    async def test_a_run_that_is_rescheduled_waits_for_nobody(self, store: Store, clock: Clock) -> None:
        one = await taken(store)
        [later] = await accepted(store, after(one.run_id))
        await store.runs.reschedule(later, clock.now(), None)
        [claim] = await take(store)
        await end(store, claim, Outcome.FAILED, permanent=True)
        assert not (await store.runs.reopen(later, None, None)).is_blocked

    async def test_only_what_exists_can_be_waited_for(self, store: Store, foreign: Store) -> None:
        [theirs] = await accepted(foreign, envelope())
        for unknown in (new_id(), theirs):
            [refusal, other] = await store.dispatches.insert([after(unknown), envelope()])
            assert isinstance(refusal, RunNotFound)
            assert not isinstance(other, Exception)
        chain = [envelope(idempotency_key="first"), envelope()]
        chain[1] = after(chain[0].id)
        [first, _] = await store.dispatches.insert_all(chain)
        # A step that was there before is the one that the next step waits for.
        again = envelope(idempotency_key="first")
        await store.dispatches.insert_all([again, after(again.id, queue="again")])
        [claim] = [claim for claim in await take(store) if claim.run_id == first.run_id]
        await end(store, claim)
        assert (await release(store, first.run_id)).queues == {"suite": 1, "again": 1}

    @pytest.mark.core
    async def test_a_result_completes_the_payload(self, store: Store) -> None:
        one = await taken(store)
        given = {"width": 800}
        steps = {
            "fields": after(one.run_id, input_fields=("url", "size"), payload=given, queue="fields"),
            "whole": after(one.run_id, input_fields=(), payload=None, queue="whole"),
            "nothing": after(one.run_id, payload=given, queue="nothing"),
        }
        await accepted(store, *steps.values())
        await end(store, one, result='{"url":"ä","width":1,"more":2}')
        await release(store, one.run_id)
        payloads = {queue: (await store.runs.get(step.id)).payload for queue, step in steps.items()}
        assert payloads == {
            "fields": {"url": "ä", "width": 800},
            "whole": {"url": "ä", "width": 1, "more": 2},
            "nothing": given,
        }

    async def test_a_purge_goes_past_runs_that_others_wait_for(self, store: Store, travel: Travel) -> None:
        awaited = [await taken(store) for _ in range(3)]
        await accepted(store, after(*(claim.run_id for claim in awaited)))
        for claim in awaited[:2]:
            await end(store, claim)
        for _ in range(3):
            await end(store, await taken(store))
        await travel(1)
        assert await purge(store, KEEP_NOTHING, limit=1) == 3

    @pytest.mark.parametrize("outcome", [Outcome.SUCCEEDED, Outcome.FAILED])
    async def test_a_run_is_kept_while_others_wait_for_it(self, store: Store, travel: Travel, outcome: Outcome) -> None:
        first, second = await taken(store), await taken(store)
        await accepted(store, after(first.run_id, second.run_id))
        await end(store, first, outcome, permanent=True)
        if outcome is Outcome.FAILED:  # it may be retried
            await travel(1)
            assert await purge(store, KEEP_NOTHING) == 0
            return
        await travel(1)
        assert await purge(store, KEEP_NOTHING) == 0
        await end(store, second)
        await release(store, second.run_id)
        await travel(1)
        assert await purge(store, KEEP_NOTHING) == 2

    # batches

    @pytest.mark.core
    async def test_a_batch_is_over_when_it_is_sealed_and_all_its_runs_are(self, store: Store) -> None:
        batch = await store.batches.open(new_id(), "import")
        words = "then", "catch", "finally"
        await store.batches.set_callbacks(
            batch, {word: [envelope(batch=f"{word}:{batch}", queue=word)] for word in words}
        )
        good, bad = await taken(store, batch=batch), await taken(store, batch=batch)
        await end(store, good)
        await settled(store, batch)
        assert (await store.batches.get(batch)).state is BatchState.OPEN
        await end(store, bad, Outcome.FAILED, permanent=True)
        await settled(store, batch)
        [caught] = await take(store, queue="catch")
        assert caught.batch == f"catch:{batch}"
        await store.batches.seal(batch)
        await settled(store, batch)
        assert await take(store, queue="finally") == []  # `catch` has not ended
        await end(store, caught)
        await settled(store, batch)
        [last] = await take(store, queue="finally")
        assert (await store.batches.get(batch)).state is BatchState.RUNNING
        await end(store, last)
        await settled(store, batch)
        info = await store.batches.get(batch)
        assert (info.state, info.done, info.failed, info.total) == (BatchState.FAILED, 1, 1, 2)
        with pytest.raises(RunStateConflict, match="is over"):
            await store.dispatches.insert_all([envelope(batch=batch)])
        await store.runs.reopen(bad.run_id, None, None)
        assert (await store.batches.get(batch)).state is BatchState.RUNNING
        [claim] = await take(store, queue=bad.queue)
        await end(store, claim)
        await settled(store, batch)
        [then] = await take(store, queue="then")
        await end(store, then)
        await settled(store, batch)
        assert await take(store, queue="catch") == []
        [last] = await take(store, queue="finally")  # this was another end
        await end(store, last)
        await settled(store, batch)
        assert (await store.batches.get(batch)).state is BatchState.SUCCEEDED
        assert await take(store, queue="then") == await take(store, queue="finally") == []

    @pytest.mark.core
    async def test_only_a_key_finds_a_batch_again(self, store: Store, foreign: Store) -> None:
        key = {"tenant": "acme", "key": "2026-12"}
        first = await store.batches.open(new_id(), "import", **key)
        assert await store.batches.open(new_id(), "import", **key) == first
        with pytest.raises(RunStateConflict, match="use another key"):
            await store.batches.open(new_id(), "import", parent=await store.batches.open(new_id(), "outer"), **key)
        others = [
            await store.batches.open(new_id(), "another name", **key),
            await store.batches.open(new_id(), "import", **(key | {"tenant": "globex"})),
            await store.batches.open(new_id(), "import", **(key | {"key": "2027-01"})),
            await store.batches.open(new_id(), "import"),
            await store.batches.open(new_id(), "import"),
            await foreign.batches.open(new_id(), "import", **key),
        ]
        assert len({first, *others}) == 7

    @pytest.mark.core
    async def test_the_runs_of_a_batch_are_kept_as_long_as_the_batch(self, store: Store, travel: Travel) -> None:
        outer = await store.batches.open(new_id(), "outer")
        inner = await store.batches.open(new_id(), "inner", parent=outer)
        for claim in [await taken(store, batch=inner) for _ in range(5)]:
            await end(store, claim, Outcome.FAILED, permanent=True)
        [foreign] = await accepted(store, after(inner))
        await store.batches.seal(inner)
        await settled(store, inner)
        await travel(1)
        assert await purge(store, KEEP_NOTHING) == 0
        await store.batches.seal(outer)
        await settled(store, outer)
        await travel(1)
        assert await purge(store, KEEP_NOTHING | {RunState.DEAD_LETTERED: None}) == 0
        assert await purge(store, KEEP_NOTHING) == 1  # the outer one: a run outside waits for the other
        assert (await store.runs.get(foreign)).is_blocked
        await store.runs.delete(foreign)
        assert await purge(store, KEEP_NOTHING, limit=3) == 6

    @pytest.mark.core
    async def test_a_batch_is_kept_while_others_wait_for_a_run_in_it(self, store: Store, travel: Travel) -> None:
        batch = await store.batches.open(new_id(), "import")
        member, other = await taken(store, batch=batch), await taken(store)
        [later] = await accepted(store, after(member.run_id, other.run_id))
        await end(store, member)
        await store.batches.seal(batch)
        await settled(store, batch)
        await travel(1)
        assert await purge(store, KEEP_NOTHING) == 0
        await end(store, other)
        assert (await release(store, other.run_id)).queues == {"suite": 1}
        assert (await store.runs.get(later)).state is not RunState.CANCELED
        await travel(1)
        assert await purge(store, KEEP_NOTHING) == 3
