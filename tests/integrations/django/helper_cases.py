"""Cases for Django's test runner that cover the test helpers inside a `TestCase`."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import skipUnless

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

import actorjobs as aj
from actorjobs.integrations.django.runtime import runtime
from actorjobs.testing import InlineDispatcher, RecordingDispatcher
from actorjobs.testing.harness import JobHarness
from tests.integrations.django.errands.api import task
from tests.integrations.django.errands.tasks import Declined, add, fail, number
from tests.integrations.django.shop.jobs import count, double, isolated, order, sum_totals
from tests.integrations.django.shop.models import Order
from tests.integrations.django.view_cases import fill_batch, get_result, list_runs, rolled_back


@aj.job("shop:nested")
def nested(ctx: aj.JobContext) -> int:
    ctx.progress_sync(0.5)
    return get_result(ctx.dispatch_sync(count))


@aj.job("shop:def_step")
async def def_step(ctx: aj.DurableContext) -> int:
    return await ctx.step("count", Order.objects.count)


@aj.job("shop:def_parent")
def def_parent(ctx: aj.DurableContext) -> int:
    return ctx.wait_for_sync(ctx.dispatch_sync("child", count))


@task
def count_orders() -> int:
    return Order.objects.count()


@task
async def count_orders_async() -> int:
    return await Order.objects.acount()


@task
def sign_in(name: str, password: str) -> None: ...


JOBS: tuple[Any, ...] = (count, sum_totals, nested, def_step, def_parent)


@transaction.atomic
def place_orders() -> aj.RunHandle[None]:
    order.dispatch_sync(2)
    with rolled_back():
        return order.dispatch_sync(3)


class Helpers(TestCase):
    def setUp(self) -> None:
        Order.objects.create(total=1)

    def test_inline_handlers_see_the_rows_of_a_sync_test(self) -> None:
        with InlineDispatcher():
            assert {get_result(job.dispatch_sync()) for job in JOBS} == {1}
            assert get_result(aj.chain(count.step(), double.step()).dispatch_sync()) == 2

    async def test_inline_handlers_see_the_rows_of_an_async_test(self) -> None:
        with InlineDispatcher():
            assert {await (await job.dispatch()).result() for job in JOBS} == {1}
            assert (await count_orders.aenqueue()).return_value == 1

    def test_atomic_block_of_the_caller_is_not_the_handlers(self) -> None:
        with InlineDispatcher(), transaction.atomic():
            assert {get_result(job.dispatch_sync()) for job in (def_step, def_parent)} == {1}

    async def test_dispatches_of_the_runtime_are_captured_or_refused(self) -> None:
        with InlineDispatcher():
            runs = [await runtime.dispatch(count), *await runtime.dispatch_many([count.envelope()])]
            assert [await run.result() for run in runs] == [1, 1]
            with pytest.raises(aj.InvalidOption, match="does not support batches"):
                await fill_batch()

    def test_loop_that_cannot_share_the_transaction_is_reported(self) -> None:
        with InlineDispatcher(), self.assertLogs("actorjobs", "WARNING"):
            asyncio.run(double.dispatch(1))

    def test_secret_argument_is_stored_under_its_name(self) -> None:
        assert sign_in.enqueue("ada", "hunter2").kwargs == {"name": "ada", "password": "hunter2"}

    async def test_isolated_handler_sees_the_rows(self) -> None:
        async with JobHarness(isolated, store="sqlite://"):
            assert await (await isolated.dispatch()).result() == 1

    def test_inline_tasks(self) -> None:
        with InlineDispatcher():
            assert {task.enqueue().return_value for task in (count_orders, count_orders_async, number)} == {1}
            with pytest.raises(Declined):
                fail.enqueue()
        with InlineDispatcher(on_error=lambda error, job: None):
            result = fail.enqueue()
        assert (result.status, result.errors[0].exception_class) == ("READY", Declined)  # It has a retry left.

    def test_recorded_tasks(self) -> None:
        with RecordingDispatcher() as recorded:
            result = add.enqueue(1, b=2)
            result.refresh()
            count_orders.enqueue()
        assert (result.status, result.args, result.kwargs) == ("READY", [1], {"b": 2})
        recorded.assert_dispatched(add, times=1)
        recorded.assert_dispatched(count_orders, times=1)
        assert not list_runs()

    def test_rollback_discards_a_recorded_dispatch(self) -> None:
        with RecordingDispatcher() as recorded:
            place_orders()
            with rolled_back():
                async_to_sync(order.dispatch)(4)
        assert [dispatch.payload for dispatch in recorded.dispatches] == [{"total": 2}]

    async def test_harness_shares_the_transaction(self) -> None:
        async with JobHarness(runtime, store="sqlite://") as harness:
            runs = [await count.options(delay=60).dispatch(), await sync_to_async(sum_totals.dispatch_sync)()]
            result = await count_orders.aenqueue()
            await harness.advance(60)
            await result.arefresh()
            assert [*[await run.result(0) for run in runs], result.return_value] == [1, 1, 1]

    async def test_harness_with_its_own_runtime(self) -> None:
        async with JobHarness(def_step, count_orders, store="sqlite://") as harness:
            run = await def_step.dispatch()
            result = await count_orders.aenqueue()
            await harness.drain()
            await result.arefresh()
            assert (await run.result(0), result.return_value) == (1, 1)

    async def test_harness_cancels_a_run_that_is_rolled_back(self) -> None:
        async with JobHarness(runtime, store="sqlite://") as harness:
            lost = await sync_to_async(place_orders)()
            await harness.drain()
            assert (await lost.run()).state == "canceled"
        totals = {row.total async for row in Order.objects.all()}
        assert totals == {1, 2}, totals


class WithoutATransaction(TransactionTestCase):
    def test_commit_keeps_a_recorded_dispatch(self) -> None:
        with RecordingDispatcher() as recorded:
            place_orders()
        recorded.assert_dispatched(order, times=1)

    async def test_harness_refuses_an_atomic_block(self) -> None:
        async with JobHarness(runtime, store="sqlite://"):
            with pytest.raises(aj.InvalidOption, match="async test of a TestCase"):
                await sync_to_async(place_orders)()

    @skipUnless("memory" in connection.settings_dict["NAME"], "The other test databases keep their names.")
    async def test_isolated_handler_uses_the_test_database(self) -> None:
        await order(1)
        async with JobHarness(isolated, store="sqlite://"):
            assert await (await isolated.options(retry=aj.Retry(1)).dispatch()).result() == 1
