"""`manage.py actorjobs` keeps the script's setup in every process that runs handlers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.django.project import Project

pytestmark = pytest.mark.slow

MANAGE = """
import os, socket, sys, threading
from django.core.signals import got_request_exception

def receive(**kwargs):
    return "received"

if __name__ == "__main__":
    if "--with-thread" in sys.argv:  # The supervisor then spawns its workers instead of forking.
        sys.argv.remove("--with-thread")
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    os.environ.update(DJANGO_SETTINGS_MODULE="settings", DJANGO_CONFIGURATION="Production")
    socket.setdefaulttimeout(700)
    got_request_exception.connect(receive)
    from configurations.management import execute_from_command_line
    execute_from_command_line(sys.argv)
    assert sys.argv[1] != "actorjobs", "The code after the command ran before it."
"""
SETTINGS = """
from configurations import Configuration

class Production(Configuration):
    INSTALLED_APPS = ["actorjobs.integrations.django"]
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "runs.db"}}
    ACTORJOBS = {"jobs": ["jobs"]}
"""
GEVENT_MANAGE = """
from gevent import monkey
monkey.patch_all()

import os, sys
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
"""
PLAIN_SETTINGS = """
INSTALLED_APPS = ["actorjobs.integrations.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "runs.db"}}
ACTORJOBS = {"jobs": ["jobs"]}
"""
JOBS = r"""
import gc, os, socket, sys
from django.core.signals import got_request_exception
import actorjobs as aj

def report() -> None:
    gc.collect()
    replies = [reply for _, reply in got_request_exception.send(None)]
    os.write(1, f"setup: {socket.getdefaulttimeout()} {sys.argv[1:3]} {replies}\n".encode())

@aj.job("thread")
def in_thread() -> None:
    report()

@aj.job("fork", isolation="process")
async def in_fork() -> None:
    report()

@aj.job("spawn", isolation=aj.Process(start_method="spawn"))
def in_spawn() -> None:
    report()
"""
DISPATCH = """
import jobs
from django.core.management import call_command
call_command("migrate")
for job in (jobs.in_thread, jobs.in_fork, jobs.in_spawn):
    job.dispatch_sync()
"""
REPORT = "setup: 700.0 ['actorjobs', 'worker'] ['received']\n"
WORKER = ("actorjobs", "worker", "--burst")


@pytest.fixture
def project(tmp_path: Path) -> Project:
    modules = {"manage": MANAGE, "settings": SETTINGS, "jobs": JOBS}
    if sys.version_info >= (3, 15):  # It never calls load_module(), the only hook of django-configurations 2.5.
        modules["manage"] = MANAGE.replace("configurations.management", "django.core.management")
        modules["settings"] = PLAIN_SETTINGS
    project = Project(tmp_path, modules)
    project.manage("shell", "-c", DISPATCH)
    return project


@pytest.mark.parametrize(
    "arguments",
    [
        ["manage.py", *WORKER],
        ["-m", "manage", *WORKER],
        ["manage.py", *WORKER, "--processes=2"],
        ["manage.py", *WORKER, "--processes=2", "--with-thread"],
        ["manage.py", "shell", "-c", f"from django.core.management import call_command; call_command{WORKER}"],
    ],
    ids=["script", "module", "forked workers", "spawned workers", "call_command"],
)
def test_handlers_see_the_setup(project: Project, arguments: list[str]) -> None:
    output = project.python(*arguments)
    assert output.count(REPORT) == 3, output


def test_handlers_see_the_setup_under_reload(project: Project) -> None:
    command = [sys.executable, "manage.py", "actorjobs", "worker", "--reload"]
    with subprocess.Popen(command, cwd=project.directory, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert [process.stdout.readline() for _ in range(3)] == [REPORT] * 3
        finally:
            process.terminate()


@pytest.mark.parametrize(
    "arguments",
    [WORKER, ("shell", "-c", f"from django.core.management import call_command; call_command{WORKER}")],
    ids=["script", "call_command"],
)
def test_gevent_patches_do_not_reach_the_worker(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    project = Project(tmp_path, {"manage": GEVENT_MANAGE, "settings": PLAIN_SETTINGS, "jobs": JOBS})
    project.manage("migrate")
    project.manage("actorjobs", "dispatch", "thread", "{}")
    output = project.manage(*arguments)
    assert "Processed 1 run (0 failed)" in output
    assert "Skipping the setup" in output
