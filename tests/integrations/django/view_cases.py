"""Cases for Django's test runner that cover following and managing runs from views."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from threading import Barrier
from typing import Any
from unittest.mock import patch

import pytest
from anyio.from_thread import start_blocking_portal
from asgiref.sync import async_to_sync
from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase
from sqlalchemy import Engine, event

import actorjobs as aj
from actorjobs._model.stamps import RunStamp
from actorjobs._runtime.framework_client import _deferred
from actorjobs._store.admin.runs import RunStore
from actorjobs.integrations.django.runtime import runtime
from tests.integrations.django.errands.tasks import add
from tests.integrations.django.shop.jobs import (
    approve,
    chain_in_atomic,
    chain_isolated,
    count,
    double,
    extend_batch,
    report,
)
from tests.support.waiting import TIMEOUT_SECONDS, until


@aj.job("shop:undiscovered")
def undiscovered() -> None: ...


@contextmanager
def worker() -> Generator[None]:
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
        yield


@contextmanager
def rolled_back() -> Generator[None]:
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def list_runs(**criteria: Any) -> list[aj.types.Run]:
    return list(runtime.run_sync(lambda: runtime.runs.list(**criteria)))


def get_result(handle: aj.RunHandle[Any]) -> Any:
    return runtime.run_sync(partial(handle.result, TIMEOUT_SECONDS))


async def fill_batch(job: Any = count) -> str:
    async with runtime.batch("import", then=report) as batch:
        await batch.dispatch(job)
    return batch.id


async def run_schedule() -> None:
    await runtime.schedules.put(aj.Schedule("yearly", job=count, cron="0 0 1 1 *"))
    await runtime.schedules.run_now("yearly")


async def replay() -> None:
    run = await count.dispatch()
    await run.cancel()
    await run.replay()


class Transactions(TransactionTestCase):
    def assert_every_dispatch_rolls_back(self) -> None:
        chain = aj.chain(double.step(1), double.step())
        many = partial(runtime.dispatch_many, double.envelopes([{"n": 1}, {"n": 2}]))
        ways: list[Callable[[], object]] = [chain.dispatch_sync, count.dispatch_sync]
        for dispatch in (chain.dispatch, count.dispatch, many, fill_batch, run_schedule, replay):
            ways += [partial(runtime.run_sync, dispatch), async_to_sync(dispatch)]
        ways.append(lambda: runtime.run_sync(lambda: runtime.dispatch(count.envelope())))
        for way in ways:
            with rolled_back():
                way()
                assert list_runs(), way
            assert not list_runs(), way
        assert not runtime.run_sync(runtime.batches.list)
        assert "yearly" not in [schedule.name for schedule in runtime.run_sync(runtime.schedules.list)]

    def test_every_dispatch_rolls_back(self) -> None:
        self.assert_every_dispatch_rolls_back()

    def test_every_dispatch_rolls_back_while_the_runtime_is_open(self) -> None:
        with worker(), runtime.client_sync():
            self.assert_every_dispatch_rolls_back()

    def test_own_event_loop_is_refused(self) -> None:
        async def on_open_client() -> None:
            async with runtime.client():
                await count.dispatch()

        ways = [count.dispatch, partial(add.aenqueue, 1, 2), partial(runtime.runs.replay, count.dispatch_sync().id)]
        # On SQLite, the client could not open while the transaction has the write lock.
        for way in ways if connection.vendor == "sqlite" else [*ways, on_open_client]:
            with transaction.atomic(), pytest.raises(aj.InvalidOption, match="cannot join"):
                asyncio.run(way())

    def test_own_event_loop_is_refused_without_autocommit(self) -> None:
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        with pytest.raises(aj.InvalidOption, match="cannot join"):
            asyncio.run(count.dispatch())

    def test_cancellation_and_messages_roll_back(self) -> None:
        run = approve.dispatch_sync()
        with rolled_back():
            runtime.runs.send_sync(run.id, "verdict", "no")
            assert runtime.run_sync(run.cancel).state == "canceled"
        runtime.runs.send_sync(run.id, "verdict", "yes")
        with worker():
            assert get_result(run) == "yes"

    def test_dispatches_of_handlers_roll_back(self) -> None:
        with worker():
            get_result(chain_in_atomic.dispatch_sync())
            assert "transaction.on_commit()" in get_result(chain_isolated.dispatch_sync())
            runtime.run_sync(partial(fill_batch, extend_batch))
            get_result(extend_batch.handle(list_runs(job=extend_batch.name)[0].id))
        assert [run.payload for run in list_runs(job=double.name)] == [{"n": 0}]


async def list_events(run_id: str) -> list[str]:
    return [entry.event async for entry in runtime.runs.events(run_id)]


async def until_polls_are_shared(streams: int) -> None:
    """Wait for consecutive polls that cover all streams, with no other statement between them."""
    log: list[int | str] = []
    stamps = RunStore.stamps

    async def record_poll(self: RunStore, run_ids: Collection[str]) -> Mapping[str, RunStamp]:
        log.append(len(run_ids))
        return await stamps(self, run_ids)

    def record_statement(*_: object) -> None:
        log.append("statement")

    event.listen(Engine, "before_cursor_execute", record_statement)
    try:
        with patch.object(RunStore, "stamps", record_poll):
            await until(lambda: log[-6:] == [streams, "statement"] * 3)
    finally:
        event.remove(Engine, "before_cursor_execute", record_statement)


class Following(TransactionTestCase):
    async def test_async_view_follows_runs_and_batches(self) -> None:
        run = await report.dispatch()
        batch_id = await fill_batch()
        async with runtime.batch("empty") as empty:
            pass
        with pytest.raises(aj.ResultTimeout):
            await run.result(timeout=0.01)
        with worker():
            assert [entry.value async for entry in run.read_stream()] == ["page"]
            assert [entry.event async for entry in run.events()][-1] == "succeeded"
            assert await run.result() == "done"
            for finished in (batch_id, empty.id):
                assert [info async for info in runtime.batches.events(finished)][-1].ended_at is not None
        assert (await run.progress())["message"] == "halfway"

    async def test_streams_of_async_views_share_one_poll(self) -> None:
        runs = [await report.dispatch() for _ in range(4)]
        leaving, *staying = (asyncio.create_task(list_events(run.id)) for run in runs)
        await until_polls_are_shared(4)
        leaving.cancel()
        await until_polls_are_shared(3)
        with worker():
            assert await asyncio.gather(*staying) == [["accepted", "started", "progress", "succeeded"]] * 3

    def test_streams_of_sync_views_share_one_poll(self) -> None:
        def view(run_id: str) -> list[str]:
            try:
                return runtime.run_sync(partial(list_events, run_id))
            finally:
                connections.close_all()

        run_ids = [report.dispatch_sync().id for _ in range(3)]
        with ThreadPoolExecutor(3) as threads:
            responses = threads.map(view, run_ids)
            try:
                async_to_sync(until_polls_are_shared)(3)
            finally:
                for run_id in run_ids:
                    runtime.run_sync(partial(runtime.runs.cancel, run_id))
            assert list(responses) == [["accepted", "canceled"]] * 3

    async def test_concurrent_async_clients(self) -> None:
        barrier = asyncio.Barrier(3)

        async def view(n: int) -> Any:
            async with runtime.client():
                await barrier.wait()
                return (await (await double.dispatch(n)).run()).payload

        assert await asyncio.gather(*map(view, range(3))) == [{"n": n} for n in range(3)]
        assert not runtime.is_open

    def test_concurrent_requests(self) -> None:
        barrier = Barrier(4)

        def view(n: int) -> Any:
            with runtime.client_sync():
                barrier.wait(TIMEOUT_SECONDS)
                run = async_to_sync(double.dispatch)(n)
                payload = runtime.run_sync(run.run).payload
            connections.close_all()
            return payload

        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(view, range(4))) == [{"n": n} for n in range(4)]


class Managing(TestCase):
    async def test_waiting_in_a_transaction_is_refused(self) -> None:
        run = await report.dispatch()
        with pytest.raises(aj.InvalidOption, match="inside a transaction"):
            await run.result()
        for stream in (run.events(), run.read_stream(), runtime.batches.events(await fill_batch())):
            with pytest.raises(aj.InvalidOption, match="inside a transaction"):
                [entry async for entry in stream]

    async def test_every_change_is_reported_before_it_returns(self) -> None:
        runs = runtime.runs
        run = await approve.options(tenant="acme").dispatch()
        batch_id = await fill_batch()
        later = datetime.now(UTC) + timedelta(hours=1)
        await run_schedule()
        for change, state in (
            (partial(runs.reschedule, run.id, later), "scheduled"),
            (partial(runs.send, run.id, "verdict"), "scheduled"),
            (partial(runs.reschedule_many, state="scheduled", run_at=later), "scheduled"),
            (partial(run.cancel, children=True), "canceled"),
            (partial(runs.retry, run.id), "scheduled"),
            (partial(runs.cancel_many, job=approve.name), "canceled"),
            (partial(runs.retry_many, job=approve.name, state="canceled"), "scheduled"),
        ):
            await change()
            assert not _deferred.get(), change
            assert (await run.run()).state == state, change
        for change in (
            partial(runtime.batches.retry, batch_id),
            partial(runtime.batches.cancel, batch_id),
            partial(runtime.queues.pause, "emails"),
            partial(runtime.queues.scale, "emails", 2),
            partial(runtime.queues.resume, "emails"),
            partial(runtime.limits.pause, "tenant=acme"),
            partial(runtime.limits.clear, "tenant=acme"),
            partial(runtime.schedules.pause, "yearly"),
            partial(runtime.schedules.resume, "yearly"),
            partial(runtime.schedules.delete, "yearly"),
            partial(runs.cancel, run.id),
            partial(runs.replay_many, job=approve.name, state="canceled"),
            partial(runs.delete, run.id),
            partial(runs.delete_many, state=["scheduled", "queued", "canceled"]),
        ):
            await change()
            assert not _deferred.get(), change
        assert not await runs.list()

    async def test_queries_work_with_the_driver_of_django(self) -> None:
        runs = runtime.runs
        run = await double.options(tenant="acme", tags=["vip"]).dispatch(4711)
        for criteria in (
            {"search": "4711"},
            {"payload": {"n": "4711"}},
            {"tag": "vip"},
            {"since": datetime(2020, 1, 1, tzinfo=UTC)},
        ):
            assert [found.id for found in await runs.list(**criteria)] == [run.id]
        assert (await runs.counts()).states["queued"] == 1
        assert await runs.find(run.id[-12:]) == run.id
        assert (await runs.explain(run.id)).reasons
        assert len([row async for row in runs.export()]) == 1
        assert not any(
            await asyncio.gather(*(read(run.id) for read in (runs.attempts, runs.logs, runs.steps, runs.messages)))
        )
        assert not await runtime.errors.list()
        await runtime.limits.list()
        assert "emails" in [queue.name for queue in await runtime.queues.list()]
        assert await runtime.audit.list()
        erasure = await runtime.privacy.erase("payload.n=4711", confirm=True, reason="request")
        assert erasure.is_erased == (connection.vendor != "sqlite")
        assert not await runs.list()

    def test_principal_reaches_the_history(self) -> None:
        run = double.dispatch_sync(1)
        with aj.acting_as("ann"):
            runtime.run_sync(run.cancel)
        assert runtime.run_sync(lambda: runtime.runs.history(run.id))[-1].detail["by"] == "ann"

    def test_undiscovered_job_is_reported(self) -> None:
        with self.assertLogs("actorjobs", "WARNING") as logs:
            aj.chain(undiscovered.step()).dispatch_sync()
            assert logs.output
            undiscovered.dispatch_sync()
        [line] = logs.output
        assert f"Import {__name__} in" in line
