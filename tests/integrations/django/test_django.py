"""The Django integration. Settings are process-wide, so each test starts a subprocess."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import django
import pytest

import actorjobs as aj
from tests.store.databases import INCOMPATIBLE_SCHEMA_ERROR, create_database, create_incompatible_file, drop_database
from tests.support import ROOT

HERE = __package__
needs_tasks = pytest.mark.skipif(django.VERSION < (6, 0), reason="django.tasks came with Django 6, for Python 3.12")


@pytest.fixture
def server_url(any_server: str) -> Iterator[str]:
    url = asyncio.run(create_database(any_server, is_migrated=False))
    yield url
    asyncio.run(drop_database(any_server, url))


@pytest.fixture(scope="session")
def upstream_tests(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Download the installed Django version's source and return its test directory."""
    directory = tmp_path_factory.mktemp("django")
    requirement = f"django=={django.get_version()}"
    download = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "django", requirement]
    subprocess.run(download, cwd=directory, check=True, timeout=500)
    [archive] = directory.glob("*.tar.gz")
    with tarfile.open(archive) as tar:
        tar.extractall(directory, filter="data")
    return directory / archive.name.removesuffix(".tar.gz") / "tests"


def manage(url: str, *arguments: str, path: Path = ROOT, **environment: str) -> str:
    """Run a management command, assert that it succeeds and return its output."""
    settings = {
        "DATABASE_URL": url,
        "DJANGO_SETTINGS_MODULE": f"{HERE}.settings",
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(path)]),
        "PYTHONWARNINGS": "error::DeprecationWarning:actorjobs",
    }
    command = [sys.executable, "-m", "django", *arguments]
    process = subprocess.run(
        command, env=os.environ | settings | environment, capture_output=True, text=True, timeout=500, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stderr + process.stdout


def run_cases(url: str, *modules: str, **environment: str) -> None:
    manage(url, "test", "--keepdb", "--noinput", *(f"{HERE}.{module}" for module in modules), **environment)


@pytest.mark.slow
@pytest.mark.timeout(400)  # This runs four test modules.
def test_jobs(tmp_path: Path) -> None:
    run_cases(f"sqlite:///{tmp_path}/django.db", "job_cases", "durable_cases", "transaction_cases", "view_cases")


@pytest.mark.slow
def test_views_and_test_helpers_in_memory() -> None:
    run_cases("sqlite:///:memory:", "helper_cases", "view_cases.Managing")


@pytest.mark.slow
def test_tenant_middleware(tmp_path: Path) -> None:
    run_cases(f"sqlite:///{tmp_path}/django.db", "tenant_cases")


@pytest.mark.slow
def test_options(tmp_path: Path) -> None:
    run_cases(f"sqlite:///{tmp_path}/django.db", "option_cases", WITH_HOOKS="1")


@pytest.mark.long
def test_jobs_on_a_server(server_url: str) -> None:
    run_cases(server_url, "job_cases", "durable_cases", "transaction_cases")
    run_cases(server_url, "option_cases", WITH_HOOKS="1")


@needs_tasks
@pytest.mark.long
def test_upstream_task_backend_tests(tmp_path: Path, upstream_tests: Path) -> None:
    # Django's async tests call the backend's sync methods, where database access is normally forbidden.
    environment = {"MORE_APPS": "tasks", "DJANGO_ALLOW_ASYNC_UNSAFE": "1"}
    manage(
        f"sqlite:///{tmp_path}/django.db",
        *("test", "--keepdb", "--noinput", f"{HERE}.own_cases"),
        path=upstream_tests,
        **environment,
    )


@pytest.mark.quick_everywhere
@pytest.mark.timeout(400)  # This runs three test modules.
def test_tasks_views_and_test_helpers_on_a_server(server_url: str) -> None:
    run_cases(server_url, "task_cases", "view_cases", "helper_cases")


@pytest.mark.slow
def test_tasks_with_encryption(tmp_path: Path) -> None:
    run_cases(f"sqlite:///{tmp_path}/django.db", "task_cases", ACTORJOBS_ENCRYPTION_KEYS=aj.Keys.generate())


@pytest.mark.long
def test_unknown_setting_is_reported_with_a_suggestion(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/django.db"
    with pytest.raises(AssertionError, match=r"Unknown setting 'quees' in ACTORJOBS\. Did you mean 'queues'"):
        manage(
            url, "shell", "-c", f"import {HERE}.shop.jobs as jobs; jobs.double.dispatch_sync(1)", EXTRA_SETTINGS="quees"
        )


@pytest.mark.slow
def test_dispatch_is_counted_if_the_store_cannot_open(tmp_path: Path) -> None:
    script = f"""
import opentelemetry.metrics
import actorjobs as aj
from {HERE}.shop import jobs
from tests.telemetry.support.measured import Measured

measured = Measured()
opentelemetry.metrics.set_meter_provider(measured.provider)
try:
    jobs.double.dispatch_sync(1)
except aj.errors.SchemaOutdated:
    print(measured.values("messaging.client.sent.messages", "error.type"))
"""
    assert "{'SchemaOutdated': 1}" in manage(f"sqlite:///{tmp_path}/django.db", "shell", "-c", script)


@pytest.mark.long
def test_data_migration_can_enqueue_on_a_new_database(server_url: str, tmp_path: Path) -> None:
    migrations = tmp_path / "backfill" / "migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_initial.py").write_text(
        f"from django.db import migrations\nfrom {HERE}.errands.tasks import add\n"
        "class Migration(migrations.Migration):\n"
        "    operations = [migrations.RunPython(lambda *_: print(add.enqueue(1, 2).status))]\n",
        encoding="utf-8",
    )
    assert "READY" in manage(server_url, "migrate", path=tmp_path, MORE_APPS="backfill")


@pytest.mark.slow
def test_migrate_rejects_an_incompatible_schema_and_leaves_it_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "django.db"
    url = create_incompatible_file(path)
    before = path.read_bytes()
    with pytest.raises(AssertionError, match=f"SchemaOutdated: .*{INCOMPATIBLE_SCHEMA_ERROR}"):
        manage(url, "migrate")
    assert path.read_bytes() == before


@pytest.mark.long
def test_management_command(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/django.db"
    manage(url, "migrate")
    manage(url, "actorjobs", "dispatch", "shop:double", '{"n": 4}')
    audit = manage(url, "actorjobs", "audit", "list", "--json", ACTORJOBS_STORE_URL="sqlite:///other.db")
    assert "shop:double" in audit
    assert audit.count("Ignoring ACTORJOBS_STORE_URL") == 1
    manage(url, "actorjobs", "worker", f"--settings={HERE}.settings", "--burst")
    script = """
import io
from django.core.management import call_command
call_command("actorjobs", "runs", "list", "--json", stdout=(out := io.StringIO()))
print("listed", out.getvalue())
"""
    listed = json.loads(manage(url, "shell", "-c", script).partition("listed")[2])
    assert [(run["job"], run["state"]) for run in listed["runs"]] == [("shop:double", "succeeded")]


CONSOLE = {"version": 1, "handlers": {"console": {"class": "logging.StreamHandler"}}}
TO_CONSOLE = {"handlers": ["console"], "level": "INFO"}


@pytest.mark.long
@pytest.mark.parametrize(
    "config",
    [
        {},
        CONSOLE | {"disable_existing_loggers": False, "root": TO_CONSOLE},
        CONSOLE | {"loggers": dict.fromkeys(["django", "django_tasks"], TO_CONSOLE)},
        CONSOLE | {"disable_existing_loggers": False, "loggers": {"actorjobs": TO_CONSOLE}},
        CONSOLE
        | {
            "disable_existing_loggers": False,
            "root": TO_CONSOLE,
            "handlers": {"console": {"class": "rich.logging.RichHandler"}},
        },
    ],
    ids=["default", "root", "loggers", "actorjobs", "rich"],
)
def test_worker_logs_nothing_twice(tmp_path: Path, config: dict[str, object]) -> None:
    url = f"sqlite:///{tmp_path}/django.db"
    manage(url, "migrate")
    manage(url, "shell", "-c", f"from {HERE}.errands.tasks import *; give_up.enqueue(); add.enqueue(1, 2)")
    output = manage(url, "actorjobs", "worker", "--burst", "--log-attempts", COLUMNS="500", LOGGING=json.dumps(config))
    for text in ("Traceback", "state=FAILED", "attempt 1 failed", "attempt 1 succeeded"):
        assert output.count(text) == 1, output
