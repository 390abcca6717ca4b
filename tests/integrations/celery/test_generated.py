"""Generated jobs accept, retry and fail as their Celery tasks did."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.slow

# This runs in a subprocess because `call_task` patches Celery permanently.
SCRIPT = """
import asyncio, datetime, decimal, time, types, uuid
from celery import Celery
import actorjobs as aj
from actorjobs._jobs.handler.context import current_context
from actorjobs.integrations.celery._migration.module import migrate
from actorjobs.testing.harness import JobHarness

app = Celery(broker="memory://", backend="cache+memory://")
app.conf.worker_pool = "threads"
seen = []
{code}
jobs = types.ModuleType("jobs")
exec(migrate(app, "__main__:app").source, vars(jobs))
asyncio.run(main(jobs.task))
"""


def check(code: str, directory: Path) -> None:
    """Generate the job for the code's `task`, and pass it to the code's `main`."""
    script = SCRIPT.format(code=textwrap.dedent(code))
    subprocess.run([sys.executable, "-c", script], cwd=directory, timeout=TIMEOUT_SECONDS, check=True)


def test_dispatch_accepts_the_arguments_of_delay(tmp_path: Path) -> None:
    code = """
        @app.task
        def task(ids: str, rate=decimal.Decimal(2), tags=(), *args, when=object(), **kwargs) -> int:
            seen.append((ids, rate, tags, args, when, kwargs))
            return rate

        async def main(job):
            values = [decimal.Decimal("9.90"), uuid.uuid4(), datetime.datetime.now(), bytes([255]), {"a": [1]}]
            calls = [([values], {}), ([1], {"tags": values}), (values, {"when": values, "kwargs": values})]
            async with JobHarness(job, store="sqlite://") as harness:
                for args, kwargs in calls:
                    task.run(*args, **kwargs)
                    handle = await job.dispatch(*args, **kwargs)
                    await harness.advance(1)
                    assert await handle.result()
                    assert seen.pop() == seen.pop()
                try:
                    await job.dispatch(object())
                except aj.PayloadInvalid as error:
                    seen.append(str(error))
                assert "payload.ids" in seen[0] and "Celery can serialize" in seen[0], seen
    """
    check(code, tmp_path)


def test_task_can_modify_its_request(tmp_path: Path) -> None:
    code = """
        @app.task(bind=True)
        def task(self):
            self.request.headers["hops"].append("worker")
            return self.request.headers["hops"]

        async def main(job):
            async with JobHarness(job, store="sqlite://") as harness:
                handle = await job.options(meta={"celery": {"headers": {"hops": ["web"]}}}).dispatch()
                await harness.advance(1)
                assert await handle.result() == ["web", "worker"]
    """
    check(code, tmp_path)


def test_schedule_passes_variadic_arguments(tmp_path: Path) -> None:
    code = """
        @app.task
        def task(*args, **kwargs):
            seen.append((args, kwargs))

        app.conf.beat_schedule = {"often": {"task": task.name, "schedule": 60, "args": (1, 2), "kwargs": {"from": 3}}}

        async def main(job):
            async with JobHarness(jobs.runtime, store="sqlite://") as harness:
                await harness.advance(120)
            assert seen[0] == ((1, 2), {"from": 3}), seen
    """
    check(code, tmp_path)


def test_retries_are_failed_attempts_that_celery_controls(tmp_path: Path) -> None:
    code = """
        @app.task(bind=True, max_retries=None, default_retry_delay=600)
        def task(self):
            seen.append(self.request.retries)
            assert not self.request.delivery_info["redelivered"]
            if self.request.retries == 0:
                raise self.retry()
            if self.request.retries == 1:
                try:
                    raise KeyError
                except KeyError:
                    return self.retry(throw=False)
            raise self.retry(exc=OSError("down"), countdown=1, max_retries=3)

        async def main(job):
            async with JobHarness(job, store="sqlite://") as harness:
                handle = await job.dispatch()
                await harness.advance(599)
                assert (seen, (await handle.run()).state) == ([0], "retrying")
                await harness.advance(610)
                run = await handle.run()
                assert run.state == "dead_lettered"
                assert [error.name for error in run.errors] == ["Retry", "KeyError", "OSError", "OSError"], run.errors
                explanation = await harness.runtime.runs.explain(run.id)
                assert explanation.reasons[0].endswith("after 4 attempts: it has no retries left.")
                await harness.runtime.runs.retry(run.id)
                await harness.advance(1210)
                assert seen == [0, 1, 2, 3] * 2, seen
    """
    check(code, tmp_path)


def test_shutdown_keeps_the_retry_count_and_the_countdown(tmp_path: Path) -> None:
    code = """
        @app.task(bind=True)
        def task(self):
            seen.append(self.request.retries)
            while len(seen) > 1 and current_context().cancel_reason is None:
                time.sleep(0.01)
            if len(seen) == 2:
                current_context().check_canceled()
            raise self.retry(countdown=3600 * self.request.retries)

        async def main(job):
            runtime = aj.Runtime(jobs=[job], store="sqlite:///jobs.db", grace=0)
            for calls in (2, 3):
                async with runtime:
                    handle = await job.options(idempotency_key="once").dispatch()
                    while len(seen) < calls:
                        await asyncio.sleep(0.01)
            async with runtime.client():
                run = await runtime.runs.get(handle.id)
            assert (seen, run.state) == ([0, 1, 1], "retrying"), (seen, run.state)
    """
    check(code, tmp_path)


def test_expected_error_cancels_the_run_and_reaches_the_backend(tmp_path: Path) -> None:
    code = """
        @app.task(throws=(LookupError,))
        def task():
            raise KeyError("sold out")

        async def main(job):
            async with jobs.runtime:
                handle = await job.options(meta={"celery": {"id": "7"}}).dispatch()
                run = await jobs.runtime.runs.wait(handle.id)
            assert run.state == "canceled" and "sold out" in run.errors[0].message
            assert isinstance(task.AsyncResult("7").result, KeyError)
    """
    check(code, tmp_path)


def test_alias_never_becomes_a_pattern(tmp_path: Path) -> None:
    code = """
        @app.task
        def task(): ...

        app.tasks["shop.old"] = app.tasks["shop.*"] = app.tasks[task.name]

        async def main(job):
            source = migrate(app, "__main__:app").source
            assert 'routing_keys=["shop.old"]' in source and "topic pattern" in source
    """
    check(code, tmp_path)


def test_dispatched_task_that_dies_is_reported_in_its_tenant(tmp_path: Path) -> None:
    code = """
        from celery import signals

        @app.task(ignore_result=True)
        def task(order):
            raise SystemExit

        @signals.task_failure.connect
        def record(sender, task_id, args, **_):
            seen.append((task_id, args, sender.request.schema, aj.current_tenant()))

        async def main(job):
            async with jobs.runtime:
                for name in ("acme", "globex"):
                    with aj.tenant(name):
                        run = await job.options(meta={"celery": {"headers": {"schema": name}}}).dispatch({"id": 7})
                    while not seen:
                        await asyncio.sleep(0.01)
                    assert seen.pop() == (run.id, [{"id": 7}], name, name)
                    assert task.AsyncResult(run.id).state == "PENDING"
    """
    check(code, tmp_path)
