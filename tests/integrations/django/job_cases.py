"""Test cases for Django's runner: jobs of actorjobs in a Django project."""

from __future__ import annotations

import time
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.test import TestCase, TransactionTestCase, override_settings

import actorjobs as aj
from actorjobs._model.run import RunState
from actorjobs.errors import RunNotFound
from actorjobs.integrations.django.runtime import runtime
from actorjobs.testing import InlineDispatcher
from tests.integrations.django.shop.jobs import (
    EIGHT,
    count,
    count_isolated,
    count_logged,
    count_open,
    double,
    has_begun,
    isolated,
    linger,
    may_end,
    meet,
    order,
    undo,
    upsert_counters,
    walk,
    was_canceled,
)
from tests.integrations.django.shop.models import Order


def state_of(run_id: str) -> RunState | None:
    try:
        return runtime.sync_client.read(run_id)[0].state
    except RunNotFound:
        return None


class InTransactions(TransactionTestCase):
    def test_a_run_exists_if_the_block_commits(self) -> None:
        with transaction.atomic():
            kept = double.dispatch_sync(1)
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                lost = double.dispatch_sync(2)
                assert state_of(lost.id) == RunState.QUEUED
                raise ZeroDivisionError
        assert [state_of(kept.id), state_of(lost.id)] == [RunState.QUEUED, None]

    def test_several_at_once(self) -> None:
        chained = aj.chain(double.step(1), double.step(2))
        with transaction.atomic():
            kept = async_to_sync(runtime.dispatch_many)([double.envelope(n) for n in range(3)])
            last = async_to_sync(chained.dispatch)()
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                lost = async_to_sync(runtime.dispatch_many)([double.envelope(3)])
                raise ZeroDivisionError
        assert [state_of(run.id) for run in (*kept, last, *lost)] == [RunState.QUEUED] * 3 + [RunState.SCHEDULED, None]

    async def test_dispatch_from_async_code(self) -> None:
        run = await double.dispatch(3)
        await double.options(delay=60).dispatch(4)
        assert await sync_to_async(state_of)(run.id) == RunState.QUEUED

    def test_a_worker_performs_them(self) -> None:
        Order.objects.bulk_create([Order(total=3), Order(total=4)])
        runs = [job.dispatch_sync() for job in (upsert_counters, count, isolated)]
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
            results = [portal.call(runtime.runs.wait, run.id, 20).result for run in runs]
        assert results == [7, 2, 2]

    def test_a_lost_connection_is_replaced(self) -> None:
        connection = connections["default"]
        if connection.vendor == "sqlite":
            self.skipTest("a file cannot be lost")
        own, end = {
            "postgresql": ("SELECT pg_backend_pid()", "SELECT pg_terminate_backend(%s)"),
            "mysql": ("SELECT connection_id()", "KILL %s"),
        }[connection.vendor]

        def lose() -> None:
            with connection.cursor() as cursor, connection.copy().cursor() as other:
                cursor.execute(own)
                other.execute(end, cursor.fetchone())

        lose()
        run = double.dispatch_sync(1)
        lose()
        assert state_of(run.id) == RunState.QUEUED

    @override_settings(USE_TZ=False, TIME_ZONE="America/Chicago")
    def test_without_time_zones(self) -> None:
        connections.close_all()  # their time zone is set when they open
        keyed = double.options(idempotency_key="zone", key_expires_in=3600)
        first, second = keyed.dispatch_sync(1), keyed.dispatch_sync(1)
        assert (second.id, second.existing) == (first.id, True)
        assert runtime.sync_client.read(first.id)[0].inserted_at.tzinfo is not None
        connections.close_all()


class Connections(TransactionTestCase):
    """Each run has its own."""

    def setUp(self) -> None:
        self.portal = self.enterContext(start_blocking_portal())
        self.enterContext(self.portal.wrap_async_context_manager(runtime))

    def results(self, *runs: aj.RunHandle[Any]) -> list[Any]:
        return [self.portal.call(runtime.runs.wait, run.id, 20).result for run in runs]

    def test_other_runs_do_not_close_it(self) -> None:
        Order.objects.bulk_create([Order(total=3), Order(total=4)])
        assert self.results(walk.dispatch_sync()) == [[0, 3, 0, 4]]

    def test_a_dispatch_while_autocommit_is_off(self) -> None:
        transaction.set_autocommit(False)
        try:
            run = double.dispatch_sync(2)
            transaction.commit()
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)
        assert self.results(run) == [4]

    def test_other_runs_do_not_roll_it_back(self) -> None:
        self.results(undo.dispatch_sync())
        assert [one.total for one in Order.objects.all()] == [5]

    def test_queries_at_the_same_time(self) -> None:
        runs = [meet.dispatch_sync() for _ in range(EIGHT)]
        self.results(*runs)
        assert [state_of(run.id) for run in runs] == [RunState.SUCCEEDED] * EIGHT
        assert count_open() == 0

    def test_a_run_in_a_child_process_closes_it_too(self) -> None:
        assert [self.results(count_isolated.dispatch_sync()) for _ in range(2)] == [[0], [0]]

    def test_a_query_that_goes_on_after_its_run_was_canceled(self) -> None:
        run = linger.dispatch_sync()
        assert has_begun.wait(60)
        self.portal.call(runtime.runs.cancel, run.id)
        assert was_canceled.wait(60)
        assert self.results(double.dispatch_sync(2)) == [4]  # the event loop does not wait for the query
        assert count_open() == 1
        may_end.set()
        self.results(run)
        assert state_of(run.id) == RunState.CANCELED
        while count_open():
            time.sleep(0.01)


class UnderDebug(TransactionTestCase):
    @override_settings(DEBUG=True)
    def test_the_query_log_does_not_grow(self) -> None:
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
            assert [portal.call(count_logged.dispatch_sync().result, 300) for _ in range(3)] == [0, 0, 0]


class InTests(TestCase):
    """Django rolls back what a `TestCase` has done."""

    async def test_a_run_uses_the_connection_of_the_test(self) -> None:
        await order(3)
        with InlineDispatcher():
            assert await (await upsert_counters.dispatch()).result() == 3
        await order(4)
        assert await upsert_counters() == 7

    def test_no_command_reaches_the_real_database(self) -> None:
        with pytest.raises(CommandError, match="real database"):
            call_command("actorjobs", "runs", "list")

    def test_a_run_can_be_read(self) -> None:
        assert state_of(double.dispatch_sync(1).id) == RunState.QUEUED


class AfterFlush(TransactionTestCase):
    """Django empties its tables after each of these tests, and so do we."""

    def test_a_key_is_free(self) -> None:
        assert not double.options(idempotency_key="once").dispatch_sync(1).existing

    test_a_key_is_free_again = test_a_key_is_free
