"""Test cases for Django's runner: `django.tasks` with our backend, where Django's own cases do not look."""

from __future__ import annotations

import os
from datetime import timedelta

import pytest
from anyio.from_thread import start_blocking_portal
from django.db import connection, transaction
from django.tasks import TaskResult, TaskResultStatus, task
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_finished
from django.test import TransactionTestCase, override_settings
from django.utils import timezone

import actorjobs as aj
from actorjobs._jobs.declare.schedule import envelope_for_tick
from actorjobs.errors import InvalidOption, PayloadInvalid
from actorjobs.integrations.django import job_options
from actorjobs.integrations.django._task_jobs import ANY_TASK
from actorjobs.integrations.django.runtime import runtime
from tests.integrations.django.errands.tasks import (
    Declined,
    add,
    bill,
    export_everything,
    fail,
    give_up,
    has_begun,
    linger,
    number,
    process_id,
    remind,
    snooze_once,
    synchronize,
)
from tests.integrations.django.shop.jobs import double


@task
def elsewhere(n: int) -> int:
    """No worker imports this module by itself."""
    return -n


@task
@job_options(timeout=5)
def misplaced() -> None: ...


def performed(*results: TaskResult) -> None:
    """Have a worker perform them."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
        for result in results:
            portal.call(runtime.runs.wait, result.id, 20)
            result.refresh()


class Tasks(TransactionTestCase):
    def test_a_task_exists_if_the_block_commits(self) -> None:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            lost = add.enqueue(1, 2)
            raise ZeroDivisionError
        with pytest.raises(TaskResultDoesNotExist):
            add.get_result(lost.id)

    def test_a_result_that_cannot_be_stored_fails_the_task(self) -> None:
        result = export_everything.enqueue()
        with self.assertLogs("actorjobs"):
            performed(result)
        assert (result.status, result.attempts) == (TaskResultStatus.FAILED, 1)
        assert [error.exception_class for error in result.errors] == [aj.ResultInvalid]

    def test_what_a_worker_makes_of_them(self) -> None:
        added, numbered, failed, found = add.enqueue(1, b=2), number.enqueue(), fail.enqueue(), elsewhere.enqueue(7)
        with self.assertLogs("actorjobs"):
            performed(added, numbered, failed, found)
        assert [added.return_value, numbered.return_value, found.return_value] == [3, 1, -7]
        assert (failed.status, failed.attempts) == (TaskResultStatus.FAILED, 2)
        assert [error.exception_class for error in failed.errors] == [Declined] * 2
        jobs = [runtime.sync_client.read(result.id)[0].job for result in (added, found)]
        assert jobs == [add.module_path, ANY_TASK]

    def test_the_signal_comes_when_the_run_is_over(self) -> None:
        finished: list[TaskResult] = []

        def note(task_result: TaskResult, **_: object) -> None:
            finished.append(task_result)

        task_finished.connect(note)
        self.addCleanup(task_finished.disconnect, note)
        results = [snooze_once.enqueue(), fail.enqueue(), give_up.enqueue()]
        linger.enqueue()
        with self.assertLogs("actorjobs"), start_blocking_portal() as portal:
            portal.call(runtime.open)
            for result in results:
                portal.call(runtime.runs.wait, result.id, 300)
            assert has_begun.wait(300)
            portal.call(runtime.force_stop)  # a deploy
            portal.call(runtime.close)
        statuses = sorted((one.task.name, one.status) for one in finished)
        assert statuses == [("fail", "FAILED"), ("give_up", "FAILED"), ("snooze_once", "SUCCESSFUL")]
        assert [one.return_value for one in finished if one.status == "SUCCESSFUL"] == ["awake"]

    def test_a_child_process(self) -> None:
        result = process_id.enqueue()
        performed(result)
        assert result.return_value not in (None, os.getpid())

    def test_priority_queue_and_time(self) -> None:
        later = timezone.now() + timedelta(hours=1)
        result = add.using(priority=-30, queue_name="queue_1", run_after=later).enqueue(1, 2)
        run, _ = runtime.sync_client.read(result.id)
        assert (run.priority, run.queue, run.available_at) == (2, "queue_1", later)
        assert add.get_result(result.id).task == result.task
        priorities = [
            runtime.sync_client.read(add.using(priority=wanted).enqueue(1, 2).id)[0].priority
            for wanted in (-100, -1, 0, 1, 100)
        ]
        assert priorities == [0, 3, 4, 5, 9]

    def test_times_without_a_zone(self) -> None:
        self.addCleanup(connection.close)  # a connection keeps the zone that it was opened with
        with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
            connection.close()
            before = timezone.now()
            later = add.using(run_after=before + timedelta(days=1)).enqueue(1, 2)
            assert runtime.sync_client.read(later.id)[0].available_at == timezone.make_aware(later.task.run_after)
            result = add.enqueue(1, 2)
            performed(result)
            slack = timedelta(hours=1)  # the database has its own clock; the zone would make it nine hours
            assert before - slack < result.enqueued_at <= result.started_at <= result.finished_at < before + slack

    def test_unique_compares_arguments_by_name(self) -> None:
        first = synchronize.enqueue(1)
        assert first.id == synchronize.enqueue(customer_id=1).id == synchronize.enqueue(1, False).id
        assert first.id != synchronize.enqueue(1, True).id
        reminder = remind.enqueue(1, "please")
        assert reminder.id == remind.enqueue(customer_id=1).id != remind.enqueue(2).id
        with pytest.raises(PayloadInvalid, match="missing a required argument"):
            remind.enqueue()
        performed(reminder)
        assert reminder.return_value == 1

    def test_limits_count_by_arguments(self) -> None:
        first, second, other = bill.enqueue(1), bill.enqueue(customer_id=1), bill.enqueue(2)
        performed(first, other)
        second.refresh()
        assert (first.status, second.status, other.status) == ("SUCCESSFUL", "READY", "SUCCESSFUL")

    def test_with_keys_only_what_is_named_is_readable(self) -> None:
        bill.enqueue(1042)
        with connection.cursor() as cursor:
            cursor.execute("SELECT payload FROM actorjobs_runs")
            [(payload,)] = cursor.fetchall()
        assert '"kwargs":{"customer_id":1042}' in payload
        assert ("errands" in payload) != ("ACTORJOBS_ENCRYPTION_KEYS" in os.environ)

    def test_options_that_cannot_work_are_refused_at_import(self) -> None:
        for options, advice in (
            ({"queue": "queue_1"}, "queue_name="),
            ({"priority": 9}, "priority="),
            ({"unique": aj.Unique(by=["n"])}, "the task has a, b"),
            ({"limits": aj.Concurrency(1, by="n")}, "the task has a, b"),
            ({"limits": aj.Concurrency(1, by=("tenant", "a"))}, "not both"),
        ):
            with pytest.raises(InvalidOption, match=advice):
                job_options(**options)(add.func)

    def test_a_task_in_a_schedule(self) -> None:
        schedule = aj.Schedule("sums", job=add.using(priority=100), payload={"a": 1, "b": 2}, every=3600)
        [accepted] = runtime.sync_client.accept(
            [envelope_for_tick(timezone.now(), schedule.name, schedule.timing, schedule.envelope)]
        )
        result = add.get_result(accepted.run_id)
        performed(result)
        assert (result.return_value, result.task.priority) == (3, 100)
        with pytest.raises(PayloadInvalid, match="missing a required argument"):
            aj.Schedule("sums", job=add, every=3600)
        with pytest.raises(InvalidOption, match="move it"):
            aj.Schedule("sums", job=elsewhere, payload={"n": 1}, every=3600)

    def test_options_that_no_worker_would_find(self) -> None:
        with pytest.raises(InvalidOption, match="move it"):
            misplaced.enqueue()

    def test_options_above_the_task(self) -> None:
        with pytest.raises(InvalidOption, match="below @task"):
            job_options(timeout=5)(add)

    def test_other_runs_are_no_tasks(self) -> None:
        with pytest.raises(TaskResultDoesNotExist):
            add.get_result(double.dispatch_sync(1).id)
