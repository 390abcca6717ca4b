"""Conformance tests for dispatching inside the application's transaction."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TypeAlias

import pytest

from actorjobs._model.run import Accepted, RunState
from actorjobs._store.store import Store
from actorjobs.errors import IdempotencyConflict, InvalidOption, RunNotFound
from tests.store.conformance.support import (
    EVERYTHING,
    OpenTransaction,
    StoreFixtures,
    create_run_in,
    envelope,
    insert_runs,
    take,
)

Begin: TypeAlias = Callable[[], AbstractAsyncContextManager[OpenTransaction]]


class NoTransaction:
    """An object that only resembles a transaction."""

    def in_transaction(self) -> bool:
        return True


class Transactions(StoreFixtures):
    async def test_rejects_unsupported_transaction_object(self, store: Store) -> None:
        with pytest.raises(InvalidOption):
            await store.dispatches.insert_all([envelope()], NoTransaction())
        assert len(await store.runs.list(EVERYTHING, limit=10, cursor=None)) == 0

    @pytest.mark.quick_everywhere
    async def test_run_is_visible_after_caller_commits(self, store: Store, peer: Store) -> None:
        for kind, begin in self.transactions(store).items():
            async with begin() as transaction:
                group = [envelope(queue=kind), envelope(queue=kind)]
                results = await store.dispatches.insert_all(group, transaction.tx)
                assert results == [Accepted(run_id=item.id, existing=False) for item in group], kind
                with pytest.raises(RunNotFound):
                    await peer.runs.get(group[0].id)
                await transaction.commit()
            assert [run.id for run in reversed(await peer.runs.list(EVERYTHING, limit=2, cursor=None))] == [
                item.id for item in group
            ]
            assert len(await take(peer, queue=kind)) == 2

    @pytest.mark.quick_everywhere
    async def test_rollback_discards_runs(self, store: Store, peer: Store) -> None:
        for kind, begin in self.transactions(store).items():
            async with begin() as transaction:
                await store.dispatches.insert_all([envelope(queue=kind), envelope(queue=kind)], transaction.tx)
                await transaction.rollback()
            assert len(await peer.runs.list(EVERYTHING, limit=10, cursor=None)) == 0, kind

    @pytest.mark.quick_everywhere
    async def test_failed_group_frees_no_key(self, store: Store) -> None:
        await insert_runs(store, envelope(idempotency_key="taken"))
        for kind, begin in self.transactions(store).items():
            dead = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key=kind)
            history = await store.runs.history(dead.id)
            group = [envelope(idempotency_key=kind), envelope(idempotency_key="taken", payload={"n": 2})]
            async with begin() as transaction:
                with pytest.raises(IdempotencyConflict):
                    await store.dispatches.insert_all(group, transaction.tx)
                await transaction.commit()
            assert await store.runs.get(dead.id) == dead
            assert await store.runs.history(dead.id) == history

    async def test_transaction_sees_its_own_idempotency_key(self, store: Store) -> None:
        for kind, begin in self.transactions(store).items():
            async with begin() as transaction:
                first, same = (envelope(idempotency_key=kind) for _ in range(2))
                await store.dispatches.insert_all([first], transaction.tx)
                assert await store.dispatches.insert_all([same], transaction.tx) == [
                    Accepted(run_id=first.id, existing=True)
                ], kind
                await transaction.commit()
            assert await store.dispatches.insert([same]) == [Accepted(run_id=first.id, existing=True)], kind

    async def test_conflict_leaves_transaction_usable(self, store: Store) -> None:
        [holder] = await insert_runs(store, envelope(idempotency_key="k", payload=1))
        for kind, begin in self.transactions(store).items():
            async with begin() as transaction:
                group = [envelope(), envelope(idempotency_key="k", payload=2)]
                with pytest.raises(IdempotencyConflict) as raised:
                    await store.dispatches.insert_all(group, transaction.tx)
                assert raised.value.run_id == holder
                [kept] = await store.dispatches.insert_all([envelope()], transaction.tx)
                await transaction.commit()
            assert (await store.runs.get(kept.run_id)).id == kept.run_id, kind
            with pytest.raises(RunNotFound):
                await store.runs.get(group[0].id)
