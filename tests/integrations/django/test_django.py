"""actorjobs in a Django project. Settings are those of a whole process: each test starts one."""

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
from tests.store.databases import create_database, drop_database

HERE = __package__
ROOT = Path(__file__).parents[3]
needs_tasks = pytest.mark.skipif(django.VERSION < (6, 0), reason="django.tasks came with Django 6, for Python 3.12")


@pytest.fixture
def server_url(any_server: str) -> Iterator[str]:
    url = asyncio.run(create_database(any_server, is_migrated=False))
    yield url
    asyncio.run(drop_database(any_server, url))


@pytest.fixture(scope="session")
def djangos_tests(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tests that Django's source distribution has, of the installed version."""
    folder = tmp_path_factory.mktemp("django")
    release = f"django=={django.get_version()}"
    download = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "django", release]
    subprocess.run(download, cwd=folder, check=True, timeout=500)
    [archive] = folder.glob("*.tar.gz")
    with tarfile.open(archive) as packed:
        packed.extractall(folder, filter="data")
    return folder / archive.name.removesuffix(".tar.gz") / "tests"


def manage(url: str, *arguments: str, path: Path = ROOT, **environment: str) -> str:
    """What `manage.py` prints. Fails if it does."""
    settings = {
        "DATABASE_URL": url,
        "DJANGO_SETTINGS_MODULE": f"{HERE}.settings",
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(path)]),
        "PYTHONWARNINGS": "error::DeprecationWarning:actorjobs",
    }
    command = [sys.executable, "-m", "django", *arguments]
    done = subprocess.run(
        command, env=os.environ | settings | environment, capture_output=True, text=True, timeout=500, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_cases(url: str, *modules: str, **environment: str) -> None:
    manage(url, "test", "--keepdb", "--noinput", *(f"{HERE}.{module}" for module in modules), **environment)


@pytest.mark.long
def test_an_option_that_is_none_is_unset() -> None:
    code = """
from django.conf import settings
DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": "db", "USER": "ann", "PASSWORD": "x"}
options = {"sslmode": "require", "sslcert": None, "service": None}
settings.configure(DATABASES={"default": {**DATABASE, "OPTIONS": options}})
from actorjobs.integrations.django._database import address_of
print(address_of("default"))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "postgresql://ann:x@db/shop?sslmode=require\n"


def test_jobs(tmp_path: Path) -> None:
    run_cases(f"sqlite:///{tmp_path}/django.db", "job_cases")


@pytest.mark.long
def test_jobs_on_a_server(server_url: str) -> None:
    run_cases(server_url, "job_cases")


@needs_tasks
@pytest.mark.long
def test_djangos_own_cases(tmp_path: Path, djangos_tests: Path) -> None:
    # They call the backend's plain methods in async tests, too, where Django forbids the use of its databases.
    run_own = {"MORE_APPS": "tasks", "DJANGO_ALLOW_ASYNC_UNSAFE": "1"}
    manage(
        f"sqlite:///{tmp_path}/django.db",
        *("test", "--keepdb", "--noinput", f"{HERE}.own_cases"),
        path=djangos_tests,
        **run_own,
    )


@needs_tasks
@pytest.mark.core
def test_tasks_on_a_server(server_url: str) -> None:
    run_cases(server_url, "task_cases")


@needs_tasks
def test_tasks_with_encryption(tmp_path: Path) -> None:
    run_cases(f"sqlite:///{tmp_path}/django.db", "task_cases", ACTORJOBS_ENCRYPTION_KEYS=aj.Keys.generate())


@pytest.mark.long
def test_mistakes_in_settings_are_named(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/django.db"
    with pytest.raises(AssertionError, match="unknown setting 'quees': did you mean 'queues'"):
        manage(url, "shell", "-c", f"import {HERE}.shop.jobs as jobs; jobs.double.dispatch_sync(1)", MISTAKE="quees")


@pytest.mark.long
def test_the_command(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/django.db"
    manage(url, "migrate")
    manage(url, "shell", "-c", f"from {HERE}.shop.jobs import double; double.dispatch_sync(4)")
    manage(url, "actorjobs", "worker", f"--settings={HERE}.settings", "--burst")
    called = """
import io
from django.core.management import call_command
call_command("actorjobs", "runs", "list", "--json", stdout=(out := io.StringIO()))
print("listed", out.getvalue())
"""
    listed = json.loads(manage(url, "shell", "-c", called).partition("listed")[2])
    assert [(run["job"], run["state"]) for run in listed["runs"]] == [("shop:double", "succeeded")]
