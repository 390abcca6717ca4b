"""Cases for Django's test runner that cover what its own task backend tests omit."""

from __future__ import annotations

import os
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import pytest
from anyio.from_thread import start_blocking_portal
from django.db import connection, transaction
from django.test import TransactionTestCase, override_settings
from django.utils import timezone
from pydantic import RootModel

import actorjobs as aj
from actorjobs._jobs.declare.schedule import envelope_for_tick
from actorjobs._jobs.dispatch.request import build_request
from actorjobs.errors import InvalidOption, PayloadInvalid
from actorjobs.integrations.django import job_options
from actorjobs.integrations.django._tasks.api import TaskResult, TaskResultDoesNotExist, TaskResultStatus, task_finished
from actorjobs.integrations.django._tasks.jobs import ANY_TASK, task_to_job
from actorjobs.integrations.django.backend import build_scheduled_envelope
from actorjobs.integrations.django.runtime import DjangoRuntime, runtime
from tests.integrations.django.errands import search, startup
from tests.integrations.django.errands.api import task
from tests.integrations.django.errands.tasks import (
    Declined,
    add,
    bill,
    export_everything,
    fail,
    give_up,
    has_snoozed,
    has_started,
    linger,
    number,
    process_id,
    publish,
    refuse,
    reindex,
    remind,
    snooze_once,
    summarize,
    synchronize,
)
from tests.integrations.django.shop.jobs import double
from tests.support.waiting import TIMEOUT_SECONDS


@task
def elsewhere(n: int) -> int:
    """Negate a number. Workers do not discover this module."""
    return -n


@task
@job_options(timeout=5)
def misplaced() -> None: ...


@task(priority=100)
def urgent() -> None: ...


def perform(*results: TaskResult) -> None:
    """Run a worker until the tasks have finished, and refresh their results."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
        for result in results:
            portal.call(runtime.runs.wait, result.id, 20)
            result.refresh()


class Tasks(TransactionTestCase):
    def test_task_exists_only_if_the_block_commits(self) -> None:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            lost = add.enqueue(1, 2)
            raise ZeroDivisionError
        with pytest.raises(TaskResultDoesNotExist):
            add.get_result(lost.id)

    def test_any_sender_can_dispatch_a_task(self) -> None:
        by_name = build_request(runtime.envelope(add.module_path, {"args": [1, 2]})).send_sync()
        reference = aj.JobRef(add.module_path, RootModel[dict], int).dispatch_sync({"kwargs": {"a": 3, "b": 4}})
        empty = build_request(runtime.envelope(number.module_path, None)).send_sync()
        results = [add.get_result(by_name.id), add.get_result(reference.id), number.get_result(empty.id)]
        perform(*results)
        assert [result.return_value for result in results] == [3, 7, 1]

    def test_other_senders_store_arguments_as_enqueue_does(self) -> None:
        for unique_task, args in ((remind, [7]), (synchronize, [7]), (reindex, [])):
            result = unique_task.enqueue(*args)
            envelope = runtime.envelope(unique_task.module_path, {"args": args})
            assert envelope.payload["kwargs"] == result.kwargs
            assert build_request(envelope).send_sync().id == result.id

    def test_other_senders_can_choose_a_queue_that_the_backend_lacks(self) -> None:
        run = build_request(runtime.envelope(add.module_path, {"args": [1, 2]}, queue="queue_1")).send_sync()
        with patch.object(add.get_backend(), "queues", {"default"}):
            assert add.get_result(run.id).args == [1, 2]

    def test_sender_cannot_name_another_task(self) -> None:
        with pytest.raises(PayloadInvalid, match="task"):
            runtime.envelope(add.module_path, {"task": fail.module_path, "args": [], "kwargs": {}})

    def test_job_has_the_priority_of_its_task(self) -> None:
        assert task_to_job(urgent).template["priority"] == 9

    def test_unstorable_result_fails_the_task(self) -> None:
        result = export_everything.enqueue()
        with self.assertLogs("actorjobs"):
            perform(result)
        assert (result.status, result.attempts) == (TaskResultStatus.FAILED, 1)
        assert [error.exception_class for error in result.errors] == [aj.errors.ResultInvalid]

    def test_worker_records_results_and_errors(self) -> None:
        added = add.enqueue(1, b=2)
        numbered = number.enqueue()
        failed = fail.enqueue()
        with self.assertLogs("actorjobs", "WARNING"):
            undiscovered = elsewhere.enqueue(7)
        with self.assertLogs("actorjobs"):
            perform(added, numbered, failed, undiscovered)
        assert [added.return_value, numbered.return_value, undiscovered.return_value] == [3, 1, -7]
        assert (failed.status, failed.attempts) == (TaskResultStatus.FAILED, 2)
        assert [error.exception_class for error in failed.errors] == [Declined] * 2
        jobs = [runtime._read_sync(result.id)[0].job for result in (added, undiscovered)]
        assert jobs == [add.module_path, ANY_TASK]

    def test_imported_and_startup_tasks_have_their_own_names(self) -> None:
        results = [search.reindex.enqueue(), startup.warm_up.enqueue()]
        perform(*results)
        assert [runtime._read_sync(result.id)[0].job for result in results] == [
            result.task.module_path for result in results
        ]
        assert [result.return_value for result in results] == ["indexed", "warm"]
        assert runtime._has_job(search.optimize.name)

    def test_finished_signal_is_sent_only_for_finished_runs(self) -> None:
        finished: list[TaskResult] = []

        def record(task_result: TaskResult, **_: object) -> None:
            finished.append(task_result)

        task_finished.connect(record)
        self.addCleanup(task_finished.disconnect, record)
        results = [snooze_once.enqueue(), fail.enqueue(), give_up.enqueue()]
        linger.enqueue()
        with self.assertLogs("actorjobs"), start_blocking_portal() as portal:
            portal.call(runtime.open)
            for result in results:
                portal.call(runtime.runs.wait, result.id, 300)
            assert has_started.wait(300)
            portal.call(runtime.force_stop)  # Simulate a deployment.
            portal.call(runtime.close)
        statuses = sorted((result.task.name, result.status) for result in finished)
        assert statuses == [("fail", "FAILED"), ("give_up", "FAILED"), ("snooze_once", "SUCCESSFUL")]
        assert [result.return_value for result in finished if result.status == "SUCCESSFUL"] == ["awake"]

    def test_task_runs_in_a_child_process(self) -> None:
        result = process_id.enqueue()
        perform(result)
        assert result.return_value not in (None, os.getpid())

    def test_priority_queue_and_run_after_are_mapped(self) -> None:
        later = timezone.now() + timedelta(hours=1)
        result = add.using(priority=-30, queue_name="queue_1", run_after=later).enqueue(1, 2)
        run, _ = runtime._read_sync(result.id)
        assert (run.priority, run.queue, run.available_at) == (2, "queue_1", later)
        assert add.get_result(result.id).task == result.task
        priorities = [
            runtime._read_sync(add.using(priority=priority).enqueue(1, 2).id)[0].priority
            for priority in (-100, -1, 0, 1, 100)
        ]
        assert priorities == [0, 3, 4, 5, 9]

    def test_naive_datetimes_use_the_current_time_zone(self) -> None:
        self.addCleanup(connection.close)  # A connection keeps its initial time zone.
        with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
            connection.close()
            before = timezone.now()
            later = add.using(run_after=before + timedelta(days=1)).enqueue(1, 2)
            assert runtime._read_sync(later.id)[0].available_at == timezone.make_aware(later.task.run_after)
            result = add.enqueue(1, 2)
            perform(result)
            slack = timedelta(hours=1)  # Allow for clock skew. A time zone bug would be off by nine hours.
            assert before - slack < result.enqueued_at <= result.started_at <= result.finished_at < before + slack

    def test_unique_compares_arguments_by_name(self) -> None:
        first = synchronize.enqueue(1)
        assert first.id == synchronize.enqueue(customer_id=1).id == synchronize.enqueue(1, False).id
        assert first.id != synchronize.enqueue(1, True).id
        reminder = remind.enqueue(1, "please")
        assert reminder.id == remind.enqueue(customer_id=1).id != remind.enqueue(2).id
        with pytest.raises(PayloadInvalid, match="missing a required argument"):
            remind.enqueue()
        perform(reminder)
        assert reminder.return_value == 1

    def test_result_follows_a_merge(self) -> None:
        results = []
        for _ in range(3):
            with transaction.atomic():
                results.append(publish.enqueue(1))
        perform(*results)
        assert [result.status for result in results] == ["SUCCESSFUL"] * 3

    def test_failure_callback_reads_the_arguments(self) -> None:
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
            portal.call(runtime.runs.wait, refuse.enqueue(7).id, TIMEOUT_SECONDS)
            [callback] = portal.call(partial(runtime.runs.list, job="errands:report"))
            assert portal.call(runtime.runs.wait, callback.id, TIMEOUT_SECONDS).result == [7]

    def test_latest_arguments_wait_for_the_started_run_of_their_key(self) -> None:
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(runtime):
            with aj.tenant("acme"):
                older = publish.enqueue(1, is_slow=True)
                assert has_snoozed.wait(TIMEOUT_SECONDS)
                newer = publish.enqueue(page=1)
                other_page = publish.enqueue(2)
            with aj.tenant("globex"):
                other_tenant = publish.enqueue(1)
            for result in (other_page, other_tenant):
                portal.call(runtime.runs.wait, result.id, TIMEOUT_SECONDS)
            assert portal.call(runtime.runs.get, newer.id).attempt == 0
            portal.call(runtime.runs.cancel, older.id)
            assert portal.call(runtime.runs.wait, newer.id, TIMEOUT_SECONDS).state == "succeeded"

    def test_new_optional_parameter_keeps_the_unique_key_and_runs_on_old_workers(self) -> None:
        @job_options(unique=aj.Unique())
        def upgraded(customer_id: int, is_full: bool = False, region: str = "eu") -> None: ...

        upgraded.__module__ = synchronize.func.__module__
        upgraded.__name__ = upgraded.__qualname__ = synchronize.name

        def enqueue_upgraded(**kwargs: object) -> str:
            with patch(synchronize.module_path, task(upgraded)) as declared:
                envelope = build_scheduled_envelope(declared, kwargs)
            return runtime._submit_many_sync([envelope], None)[0].run_id

        first = synchronize.enqueue(1)
        assert first.id == enqueue_upgraded(customer_id=1) == enqueue_upgraded(customer_id=1, region="eu")
        result = synchronize.get_result(enqueue_upgraded(customer_id=2))
        perform(result)
        assert result.status == "SUCCESSFUL"

    def test_stores_only_passed_arguments_and_the_defaults_that_options_name(self) -> None:
        assert synchronize.enqueue(1).kwargs == {"customer_id": 1}
        assert synchronize.enqueue(2, False).kwargs == {"customer_id": 2, "is_full": False}
        first = reindex.enqueue()
        assert first.kwargs == {"index": "orders", "region": "eu"}
        assert first.id == reindex.enqueue("orders").id != reindex.enqueue("customers").id

    def test_limits_are_keyed_by_arguments(self) -> None:
        first = bill.enqueue(1)
        second = bill.enqueue(customer_id=1)
        other = bill.enqueue(2)
        perform(first, other)
        second.refresh()
        assert (first.status, second.status, other.status) == ("SUCCESSFUL", "READY", "SUCCESSFUL")

    def test_tenant_reads_only_its_own_results(self) -> None:
        def build_for_globex(envelope: aj.Envelope) -> object:  # As dispatch middleware might.
            return build_request(envelope.model_copy(update={"tenant": "globex"}))

        with aj.tenant("acme"):
            add.enqueue(1, 2).refresh()
            with patch("actorjobs.integrations.django.backend.build_request", build_for_globex):
                other = add.enqueue(1, 2)
            with pytest.raises(aj.PolicyDenied):
                add.get_result(other.id)

    def test_cost_is_read_from_arguments(self) -> None:
        with aj.tenant("acme"):
            with pytest.raises(aj.PayloadInvalid, match="'tokens', the cost of"):
                summarize.enqueue("long", 101)
            first = summarize.enqueue("default")
            second = summarize.enqueue("positional", 40)
            third = summarize.enqueue("named", tokens=1)
        perform(first, second)
        third.refresh()
        assert (first.status, second.status, third.status) == ("SUCCESSFUL", "SUCCESSFUL", "READY")

    def test_encryption_leaves_only_plaintext_fields_readable(self) -> None:
        bill.enqueue(1042)
        with connection.cursor() as cursor:
            cursor.execute("SELECT payload FROM actorjobs_runs")
            [(payload,)] = cursor.fetchall()
        assert '"kwargs":{"customer_id":1042}' in payload
        assert ("errands" in payload) != ("ACTORJOBS_ENCRYPTION_KEYS" in os.environ)

    def test_dispatch_without_a_key_is_refused_in_an_encrypted_namespace(self) -> None:
        options = {"database": "default", "namespace": "locked", "jobs": [double]}
        with patch.dict(os.environ):
            os.environ.pop("ACTORJOBS_ENCRYPTION_KEYS", None)
            with DjangoRuntime(**options, encryption=aj.Keys(aj.Keys.generate())).override():
                double.dispatch_sync(1)
            with DjangoRuntime(**options).override(), pytest.raises(aj.errors.EncryptionKeyMissing):
                double.dispatch_sync(2)

    def test_unsupported_options_are_rejected_at_import(self) -> None:
        for options, advice in (
            ({"queue": "queue_1"}, "queue_name="),
            ({"priority": 9}, "priority="),
            ({"unique": aj.Unique(by=["n"])}, "The task's parameters are: a, b"),
            ({"limits": aj.Concurrency(1, by="n")}, "The task's parameters are: a, b"),
            ({"limits": aj.Rate(9, cost="n")}, "The task's parameters are: a, b"),
            ({"limits": aj.Concurrency(1, by=("tenant", "a"))}, "not both"),
        ):
            with pytest.raises(InvalidOption, match=advice):
                job_options(**options)(add.func)

    def test_tenant_selector_is_rejected_with_a_parameter_of_that_name(self) -> None:
        def number(tenant: str) -> None: ...

        with pytest.raises(InvalidOption, match="by='tenant' means the run's tenant"):
            job_options(limits=aj.Concurrency(1, by="tenant"))(number)

    def test_task_can_be_scheduled(self) -> None:
        schedule = aj.Schedule("sums", job=add.using(priority=100), payload={"a": 1, "b": 2}, every=3600)
        [accepted] = runtime._submit_many_sync(
            [envelope_for_tick(timezone.now(), schedule.name, schedule.timing, schedule.envelope)], None
        )
        result = add.get_result(accepted.run_id)
        perform(result)
        assert (result.return_value, result.task.priority) == (3, 100)
        with pytest.raises(PayloadInvalid, match="missing a required argument"):
            aj.Schedule("sums", job=add, every=3600)
        with pytest.raises(InvalidOption, match="Move it to its app's `tasks` module"):
            aj.Schedule("sums", job=elsewhere, payload={"n": 1}, every=3600)

    def test_rejects_options_on_an_undiscoverable_task(self) -> None:
        with pytest.raises(InvalidOption, match="Move it to its app's `tasks` module"):
            misplaced.enqueue()

    def test_rejects_job_options_above_the_task_decorator(self) -> None:
        with pytest.raises(InvalidOption, match="below @task"):
            job_options(timeout=5)(add)

    def test_job_runs_are_not_task_results(self) -> None:
        with pytest.raises(TaskResultDoesNotExist):
            add.get_result(double.dispatch_sync(1).id)
