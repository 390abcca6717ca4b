"""Cases for Django's test runner that cover jobs in a Django project."""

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
    CONCURRENT_RUNS,
    count,
    count_isolated,
    count_logged,
    count_open,
    dispatch_isolated,
    double,
    has_started,
    isolated,
    linger,
    meet,
    order,
    release,
    sum_totals,
    undo,
    walk,
    was_canceled,
)
from tests.integrations.django.shop.models import Order


def get_state(run_id: str) -> RunState | None:
    try:
        return runtime._read_sync(run_id)[0].state
    except RunNotFound:
        return None


class InTransactions(TransactionTestCase):
    def test_run_exists_only_if_the_block_commits(self) -> None:
        with transaction.atomic():
            kept = double.dispatch_sync(1)
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                lost = double.dispatch_sync(2)
                assert get_state(lost.id) == RunState.QUEUED
                raise ZeroDivisionError
        assert [get_state(kept.id), get_state(lost.id)] == [RunState.QUEUED, None]

    def test_bulk_dispatch_and_chains_join_the_transaction(self) -> None:
        chained = aj.chain(double.step(1), double.step(2))
        with transaction.atomic():
            kept = async_to_sync(runtime.dispatch_many)([double.envelope(n) for n in range(3)])
            last = async_to_sync(chained.dispatch)()
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                lost = async_to_sync(runtime.dispatch_many)([double.envelope(3)])
                raise ZeroDivisionError
        assert [get_state(run.id) for run in (*kept, last, *lost)] == [RunState.QUEUED] * 3 + [RunState.SCHEDULED, None]

    async def test_dispatch_from_async_code(self) -> None:
        run = await double.dispatch(3)
        await double.options(delay=60).dispatch(4)
        assert await sync_to_async(get_state)(run.id) == RunState.QUEUED

    def test_worker_performs_jobs_that_use_the_orm(self) -> None:
        Order.objects.bulk_create([Order(total=3), Order(total=4)])
        runs = [job.dispatch_sync() for job in (sum_totals, count, isolated)]
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
            results = [portal.call(runtime.runs.wait, run.id, 20).result for run in runs]
        assert results == [7, 2, 2]

    def test_lost_connection_is_replaced(self) -> None:
        connection = connections["default"]
        if connection.vendor == "sqlite":
            self.skipTest("SQLite has no connection to lose.")
        select_id, terminate = {
            "postgresql": ("SELECT pg_backend_pid()", "SELECT pg_terminate_backend(%s)"),
            "mysql": ("SELECT connection_id()", "KILL %s"),
        }[connection.vendor]

        def drop_connection() -> None:
            with connection.cursor() as cursor, connection.copy().cursor() as other:
                cursor.execute(select_id)
                other.execute(terminate, cursor.fetchone())

        drop_connection()
        run = double.dispatch_sync(1)
        drop_connection()
        assert get_state(run.id) == RunState.QUEUED

    @override_settings(USE_TZ=False, TIME_ZONE="America/Chicago")
    def test_dispatch_without_time_zone_support(self) -> None:
        connections.close_all()  # A connection's time zone is set when it opens.
        keyed = double.options(idempotency_key="zone")
        first = keyed.dispatch_sync(1)
        second = keyed.dispatch_sync(1)
        assert (second.id, second.existing) == (first.id, True)
        assert runtime._read_sync(first.id)[0].inserted_at.tzinfo is not None
        connections.close_all()


class Connections(TransactionTestCase):
    """Each run has its own database connection."""

    def setUp(self) -> None:
        self.portal = self.enterContext(start_blocking_portal())
        self.enterContext(self.portal.wrap_async_context_manager(runtime))

    def results(self, *runs: aj.RunHandle[Any]) -> list[Any]:
        return [self.portal.call(runtime.runs.wait, run.id, 20).result for run in runs]

    def test_other_runs_do_not_close_the_connection(self) -> None:
        Order.objects.bulk_create([Order(total=3), Order(total=4)])
        assert self.results(walk.dispatch_sync()) == [[0, 3, 0, 4]]

    def test_dispatch_with_autocommit_off(self) -> None:
        transaction.set_autocommit(False)
        try:
            run = double.dispatch_sync(2)
            transaction.commit()
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)
        assert self.results(run) == [4]

    def test_other_runs_do_not_roll_back_the_transaction(self) -> None:
        self.results(undo.dispatch_sync())
        assert [row.total for row in Order.objects.all()] == [5]

    def test_runs_query_concurrently(self) -> None:
        runs = [meet.dispatch_sync() for _ in range(CONCURRENT_RUNS)]
        self.results(*runs)
        assert [get_state(run.id) for run in runs] == [RunState.SUCCEEDED] * CONCURRENT_RUNS
        assert count_open() == 0

    def test_child_process_closes_its_connection(self) -> None:
        assert [self.results(count_isolated.dispatch_sync()) for _ in range(2)] == [[0], [0]]

    def test_child_process_dispatches_only_after_its_transaction(self) -> None:
        [message] = self.results(dispatch_isolated.dispatch_sync())
        assert "Dispatch in transaction.on_commit()" in message
        page = self.portal.call(lambda: runtime.runs.list(job=double.name))
        assert [run.payload for run in page] == [{"n": 2}]

    def test_canceled_run_does_not_block_on_its_query(self) -> None:
        run = linger.dispatch_sync()
        assert has_started.wait(60)
        self.portal.call(runtime.runs.cancel, run.id)
        assert was_canceled.wait(60)
        assert self.results(double.dispatch_sync(2)) == [4]  # The query does not block the event loop.
        assert count_open() == 1
        release.set()
        self.results(run)
        assert get_state(run.id) == RunState.CANCELED
        while count_open():
            time.sleep(0.01)


class UnderDebug(TransactionTestCase):
    @override_settings(DEBUG=True)
    def test_query_log_does_not_grow(self) -> None:
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
            assert [portal.call(count_logged.dispatch_sync().result, 300) for _ in range(3)] == [0, 0, 0]


class InTests(TestCase):
    """Django rolls back each `TestCase` test."""

    async def test_run_uses_the_test_connection(self) -> None:
        await order(3)
        with InlineDispatcher():
            assert await (await sum_totals.dispatch()).result() == 3
        await order(4)
        assert await sum_totals() == 7

    def test_command_cannot_reach_the_real_database(self) -> None:
        with pytest.raises(CommandError, match="real database"):
            call_command("actorjobs", "runs", "list")

    def test_dispatched_run_can_be_read(self) -> None:
        assert get_state(double.dispatch_sync(1).id) == RunState.QUEUED


class AfterFlush(TransactionTestCase):
    """The actorjobs tables are flushed along with Django's after each test."""

    def test_idempotency_key_is_free(self) -> None:
        assert not double.options(idempotency_key="once").dispatch_sync(1).existing

    test_idempotency_key_is_free_again = test_idempotency_key_is_free
