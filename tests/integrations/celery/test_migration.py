"""Running `actorjobs migrate celery` on the sample projects, and testing its output."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import celery
import pytest

from actorjobs.integrations.celery._migration.module import migrate
from tests.integrations.celery.conftest import PROJECT
from tests.support.waiting import TIMEOUT_SECONDS

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, sqlite_url: str) -> Run:
    """Return a function that runs an executable in a copy of the sample projects."""
    for project in (PROJECT, PROJECT.with_name("django_project")):
        shutil.copytree(project, tmp_path, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)
    variables = {"ACTORJOBS_APP": "moved:runtime", "ACTORJOBS_STORE_URL": sqlite_url, "SHOP_LOG": str(tmp_path / "log")}

    def run(executable: str, *arguments: str, status: int = 0) -> str:
        process = subprocess.run(
            [Path(sys.executable).with_name(executable), *arguments],
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert process.returncode == status, process.stdout + process.stderr
        return process.stdout + process.stderr

    return run


@pytest.mark.long
def test_generated_module_works_without_edits(run: Run, tmp_path: Path) -> None:
    output = run("actorjobs", "migrate", "celery", "shop.celery:app", "--to", "moved.py")
    source = (tmp_path / "moved.py").read_text(encoding="utf-8")
    for text in (
        "differs: shop/celery.py:16: close_pool handles the signal worker_process_shutdown, which actorjobs does not "
        "send. Move its setup and teardown to the runtime's context= option.",
        "differs: shop/celery.py:33: Every worker runs all schedules",
        "left out: shop/celery.py:40 (high water): The schedule has unsupported timing: Tides",
        "left out: shop/celery.py:41 (payday): Celery requires both",
    ):
        assert text in output
        assert text in source
    run("ruff", "check", "--isolated", "moved.py")
    run("ruff", "format", "--isolated", "--line-length=120", "--check", "moved.py")

    calls = {
        "shop.tasks.add": {"x": 2},
        "shop.tasks.collect": {"numbers": [1, 2]},
        "shop.tasks.guess": {},
        "shop.tasks.charge": {"order": "7d6b9a8e-3c2b-4e0e-9b0a-6f7a0f6b7c11"},
        "shop.tasks.greet": {},
        "shop.tasks.paint": {},
        "shop.tasks.report": {"form": "pdf"},
        "shop.tasks.ship": {"order": {"number": 7, "total": "1.5"}},
        "shop.emails.list": {},
        "shop.emails.sendall": {},
    }
    (tmp_path / "dispatch.py").write_text(
        "import moved\n"
        "with moved.runtime.client_sync():\n"
        f"    for job, payload in {calls}.items():\n"
        "        moved.runtime._submit_sync(moved.runtime.envelope(job, payload))\n",
        encoding="utf-8",
    )
    run("python", "dispatch.py")
    run("actorjobs", "worker", "--burst")
    # Compare sets, because a schedule may fire in the meantime.
    assert {*(tmp_path / "log").read_text(encoding="utf-8").splitlines()} == {
        "add 2 1",
        "charge 7d6b9a8e-3c2b-4e0e-9b0a-6f7a0f6b7c11 None",
        "greet None",
        "guess 1",
        "list None",
        "paint 3.0 Color.RED None",
        "report pdf 3",
        "send ['all']",
        "ship 7 Decimal('1.5')",
    }


@pytest.mark.slow
def test_options_and_schedules_are_migrated(run: Run, tmp_path: Path) -> None:
    source = run("actorjobs", "migrate", "celery", "shop")  # The short form of `celery -A`.
    (tmp_path / "moved.py").write_text(source, encoding="utf-8")
    script = """
import json, moved
jobs = {name: moved.runtime._registry.jobs[name] for name in moved.runtime.job_names}
options = {
    name: [job.queue, job.retry.attempts, job.timeout, job.template["priority"]]
    for name, job in jobs.items()
}
options["limit"] = str(jobs["shop.tasks.report"].limits)
assert {job.max_size for job in jobs.values()} == {4 * 1024 * 1024}
options["isolated"] = [name for name, job in jobs.items() if job.isolation]
print(json.dumps(options))
"""
    options = json.loads(run("python", "-c", script))
    assert options["shop.emails.list"] == ["celery.emails", 1, None, 4]
    assert options["shop.tasks.charge"] == ["celery", 1, None, 6]  # The task controls retries.
    assert options["shop.tasks.report"] == ["celery", 1, 60, 4]
    assert "limit=30, per=60" in options["limit"]
    assert options.keys() - options["isolated"] == {"shop.tasks.report_error", "limit", "isolated"}
    # The entry uses an alias.
    assert 'aj.Schedule(\n            "leap-day",\n            job=label.envelope(' in source
    for line in ('cron="*/20 7 * * mon-fri"', 'tz="Europe/Berlin"', "every=30", 'queue="reports", expires_in=3600'):
        assert line in source


@pytest.mark.parametrize("deadline", [None, 60])
def test_size_limit_and_cron_deadline_are_noted(deadline: int | None) -> None:
    with celery.Celery(broker="memory://", set_as_current=False) as app:
        app.conf.beat_cron_starting_deadline = deadline
        notes = "\n".join(migrate(app, "shop.celery:app").notes)
    assert "differs: Arguments are limited to 4 MiB" in notes
    assert ('set misfire="skip"' in notes) is (deadline is not None)


@pytest.mark.long
def test_shutdown_and_recycling_settings_are_migrated(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_SETTINGS", '{"worker_max_tasks_per_child": 3, "worker_max_memory_per_child": 200000}')
    source = run("actorjobs", "migrate", "celery", "shop")
    for text in ("isolation=aj.Process(recycle_after=3),", "grace=24 * 3600,", "not recycled by memory use"):
        assert text in source


@pytest.mark.long
def test_redis_priorities_are_inverted(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_BROKER", "redis://localhost")
    jobs = {
        source.split('"')[1]: source for source in run("actorjobs", "migrate", "celery", "shop").split("@aj.job(")[1:]
    }
    assert "priority=3," in jobs["shop.tasks.charge"]
    assert "priority=9," in jobs["shop.tasks.add"]


@pytest.mark.long
def test_existing_file_is_not_overwritten(run: Run, tmp_path: Path) -> None:
    (tmp_path / "moved.py").write_text("existing", encoding="utf-8")
    output = run("actorjobs", "migrate", "celery", "shop.celery:app", "--to", "moved.py", status=2)
    assert output == "actorjobs: Cannot write moved.py: File exists.\n"
    assert (tmp_path / "moved.py").read_text(encoding="utf-8") == "existing"
    assert "is not a Celery application" in run("actorjobs", "migrate", "celery", "shop.celery:queue", status=2)


@pytest.mark.long
def test_report_describes_custom_scheduler_counts_and_external_module(run: Run, tmp_path: Path) -> None:
    (tmp_path / "tides.py").write_text(
        "from celery import Celery, beat\nclass Tides(beat.PersistentScheduler): ...\n"
        "celery = Celery()\ncelery.conf.beat_scheduler = Tides\n@celery.task\ndef rise(a, b): ...\n"
        "celery.conf.beat_schedule = {'flood': {'task': 'tides.rise', 'schedule': 60, 'args': [1]}}\n"
    )
    output = run("actorjobs", "migrate", "celery", "tides:app", "--to", "moved.py")
    assert "(1 job, 0 schedules)" in output
    assert "(flood): The schedule's arguments do not match its task: missing a required argument: 'b'." in output
    assert "left out: tides.py:4: Schedules managed by Tides are not migrated" in output
    output = run("actorjobs", "migrate", "celery", "store.celery:app", "--to", f"../{tmp_path.name}_jobs.py")
    assert f'"observers": "{tmp_path.name}_jobs.OBSERVERS"' in output


@pytest.mark.long
def test_application_import_error_is_reported_in_one_line(run: Run, tmp_path: Path) -> None:
    source = "from celery import Celery\napp = Celery()\napp.autodiscover_tasks(['tasks'], related_name=None)\n"
    (tmp_path / "broken.py").write_text(f"{source}import logging\nlogging.basicConfig()\n")
    (tmp_path / "tasks.py").write_text("import json\n\njson.loads('{')\n")
    output = run("actorjobs", "migrate", "celery", "broken", status=2)
    assert output.startswith("actorjobs: Failed to import 'broken': JSONDecodeError: ")
    assert output.endswith("tasks.py, line 3)\n")


@pytest.mark.long
def test_django_project_gets_a_django_jobs_module(run: Run, tmp_path: Path) -> None:
    output = run("actorjobs", "migrate", "celery", "store.celery:app", "--to", "orders/jobs.py")
    paths = '"observers": "orders.jobs.OBSERVERS", "schedules": "orders.jobs.SCHEDULES"'
    queues = '"celery": os.cpu_count() or 1, "reports": os.cpu_count() or 1'
    added = f'ACTORJOBS = {{{paths}, "grace": 24 * 3600, "queues": {{{queues}}}}}'
    assert f"Add this to your settings: {added}" in output
    assert "rejects messages serialized with yaml" in output
    scheduler = "django_celery_beat.schedulers:DatabaseScheduler"
    assert f"left out: store/settings.py:12: Schedules managed by {scheduler} are not migrated" in output
    run("ruff", "check", "--isolated", "orders/jobs.py")
    run("ruff", "format", "--isolated", "--line-length=120", "--check", "orders/jobs.py")
    with (tmp_path / "store" / "settings.py").open("a", encoding="utf-8") as settings:
        settings.write(f"import os\nINSTALLED_APPS += ['actorjobs.integrations.django']\n{added}\n")

    run("python", "manage.py", "migrate")
    run("python", "manage.py", "shell", "-c", "from orders.jobs import export; export.dispatch_sync(7)")
    run("python", "manage.py", "actorjobs", "worker", "--burst")
    [finished] = json.loads(run("python", "manage.py", "actorjobs", "runs", "list", "--json").splitlines()[0])["runs"]
    assert finished["result"] == "orders.Order 7"
    assert "orders.tasks.export" in run("python", "manage.py", "actorjobs", "schedules", "list", "--json")


WORKER_EXTENSIONS = """
from celery import Celery, bootsteps
from celery.worker.request import Request

app = Celery("extended", broker="memory://")
app.conf.update(task_serializer="msgpack", accept_content=["msgpack"])

class Liveness(bootsteps.Step): ...
class Alerting(Request): ...

app.steps["worker"].add(Liveness)
app.steps["consumer"].add("elsewhere:Gossip")

@app.task(Request=Alerting, time_limit=0, expires=10**9)
def report(): ...

@app.task(Request="elsewhere:Audited", time_limit=10**9)
def export(): ...

@app.task(retry_on_worker_lost=True)
def plain(): ...
"""


@pytest.mark.slow
def test_worker_extensions_are_noted_and_extreme_limits_are_migrated(run: Run, tmp_path: Path) -> None:
    (tmp_path / "extended.py").write_text(WORKER_EXTENSIONS, encoding="utf-8")
    output = run("actorjobs", "migrate", "celery", "extended:app", "--to", "moved.py")
    assert "extended.py:8: The worker bootstep extended.Liveness will not run" in output
    assert "The consumer bootstep elsewhere.Gossip" in output
    assert "extended.py:14: The Request class extended.Alerting is not used" in output
    assert "The Request class elsewhere.Audited" in output
    assert output.count("The Request class") == 2
    assert "Despite retry_on_worker_lost" in output
    assert "left out" not in output
    assert "serializer" not in output


BROKER_RETRIES = """
from celery import Celery
from kombu import Queue

app = Celery("requeued", broker="memory://")
app.conf.task_queues = [Queue("celery"), Queue("payments", queue_arguments={"x-dead-letter-exchange": "wait"})]

@app.task(acks_late=True, acks_on_failure_or_timeout=False, time_limit=60)
def export(): ...

@app.task(acks_late=True, queue="payments")
def charge(): ...

@app.task(acks_late=True, time_limit=60)
def acknowledged_after_timeout(): ...

@app.task(acks_on_failure_or_timeout=False, queue="payments")
def acknowledged_early(): ...
"""


@pytest.mark.slow
def test_retries_that_rely_on_the_broker_are_noted(run: Run, tmp_path: Path) -> None:
    (tmp_path / "requeued.py").write_text(BROKER_RETRIES, encoding="utf-8")
    output = run("actorjobs", "migrate", "celery", "requeued:app", "--to", "moved.py")
    assert "requeued.py:8: A run that times out is dead-lettered" in output
    assert "requeued.py:11: A rejected task never reaches the dead-letter exchange" in output
    assert output.count("times out") == output.count("dead-letter exchange") == 1


FREE_FORM = """
from celery import Celery

app = Celery("free", broker="memory://")

@app.task(name="shop.report")
def report(): ...

@app.task(name="shop.fetch", autoretry_for=(OSError,))
async def fetch(): ...

names = ("清理日志", "Отчёт", "V2 日报", "v2 周报", "v2-2", "x" * 200, "x" * 201)
app.conf.beat_schedule = {
    name: {"task": "shop.report", "schedule": 3600, "options": {"argsrepr": "(hidden)"}} for name in names
}
"""


@pytest.mark.slow
def test_schedules_get_valid_names_and_async_tasks_are_noted(run: Run, tmp_path: Path) -> None:
    (tmp_path / "free.py").write_text(FREE_FORM, encoding="utf-8")
    output = run("actorjobs", "migrate", "celery", "free:app", "--to", "moved.py")
    assert "to do: free.py:9: The generated job does not await an async def task" in output
    assert "left out" not in output
    run("python", "-c", "import moved")
    source = (tmp_path / "moved.py").read_text(encoding="utf-8")
    names = re.findall(r'aj\.Schedule\(\s+"(.*)"', source)
    assert sorted(names) == ["shop.report", "shop.report-2", "v2", "v2-2", "v2-3", "x" * 126 + "-2", "x" * 128]
    assert source.count('meta={"celery": {"argsrepr": "(hidden)"}}') == len(names)


CUSTOM_PRODUCERS = """
from celery import Celery, Task

class TenantCelery(Celery):
    def send_task(self, *args, **options): ...

class Once(Task):
    def apply_async(self, *args, **options): ...

app = TenantCelery("custom", broker="memory://")

@app.task(base=Once, pydantic=True)
def ship(): ...

@app.task
def report(): ...

app.conf.beat_schedule = {
    "tenants": {"task": "custom.report", "schedule": 60, "tenant_schemas": ["acme"]},
    "plain": {"task": "custom.report", "schedule": 60, "relative": False},
}
"""


@pytest.mark.slow
def test_custom_producers_and_beat_keys_are_noted(run: Run, tmp_path: Path) -> None:
    (tmp_path / "custom.py").write_text(CUSTOM_PRODUCERS, encoding="utf-8")
    output = run("actorjobs", "migrate", "celery", "custom:app", "--to", "moved.py")
    assert "differs: custom.py:5: dispatch() and schedules skip the custom send_task()" in output
    assert "differs: custom.py:8: dispatch() and schedules skip the custom apply_async()" in output
    assert "custom delay()" not in output
    assert "left out: custom.py:19 (tenants): The schedule has keys of a custom scheduler (tenant_schemas)" in output
    if celery.VERSION >= (5, 7):
        assert "differs: custom.py:12: Unlike delay(), dispatch() rejects Pydantic models" in output
    source = (tmp_path / "moved.py").read_text(encoding="utf-8")
    assert re.findall(r'aj\.Schedule\(\s+"(.*)"', source) == ["plain"]
