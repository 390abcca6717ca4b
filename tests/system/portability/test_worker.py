"""`actorjobs worker`, including its signals, its child processes, and `--reload`."""

from __future__ import annotations

import json
import sys

import pytest

from tests.system.portability.project import Command, Project, windows_only

pytestmark = pytest.mark.long

TEXT = "Zoë 日本 🎉 %PATH% $PATH *"
with_and_without_reload = pytest.mark.parametrize("options", [(), ("--reload",)], ids=["plain", "reload"])


def perform_every_kind_of_job(project: Project) -> Command:
    worker = project.start("worker")
    worker.wait_for("Worker started")
    assert project.perform("threaded", text=TEXT) == TEXT
    assert project.perform("isolated", text=TEXT) == [TEXT, sys.prefix]
    assert project.perform("durable", text=TEXT) == TEXT * 2
    assert worker.stop() == 0
    assert TEXT in worker.output
    assert "exited unexpectedly with status 7" in worker.output
    return worker


def test_sqlite(project: Project) -> None:
    path = project.directory / "my jobs.db"
    project.environment["ACTORJOBS_STORE_URL"] = f"sqlite:///{path}"
    assert f"sqlite:///{path.as_posix()}" in perform_every_kind_of_job(project).output


def test_postgres(postgres_url: str, project: Project) -> None:
    project.environment["ACTORJOBS_STORE_URL"] = postgres_url
    perform_every_kind_of_job(project)


def test_rabbitmq(postgres_url: str, broker_variables: dict[str, str], project: Project) -> None:
    project.environment |= {"ACTORJOBS_STORE_URL": postgres_url, **broker_variables}
    perform_every_kind_of_job(project)


def start_holding(project: Project, *options: str) -> Command:
    project.run("dispatch", "hold", "{}")
    worker = project.start("worker", *options)
    worker.wait_for("holding attempt 1")
    return worker


@with_and_without_reload
def test_ctrl_c_lets_an_isolated_run_finish(project: Project, options: tuple[str, ...]) -> None:
    worker = start_holding(project, *options)
    worker.press_ctrl_c()
    worker.wait_for("Shutting down")
    project.write("release")
    assert worker.wait() == 0
    assert "released" in worker.output


@with_and_without_reload
def test_second_ctrl_c_kills_the_child_and_its_subprocess(project: Project, options: tuple[str, ...]) -> None:
    worker = start_holding(project, *options)
    worker.press_ctrl_c()
    worker.wait_for("Shutting down")
    assert worker.stop() == 3


def test_killed_worker_leaves_no_process_and_its_run_is_rescued(project: Project) -> None:
    start_holding(project).kill()
    project.start("worker").wait_for("holding attempt 2")


def test_reload_replaces_a_worker_even_if_its_import_hangs(project: Project) -> None:
    source = (project.directory / "app.py").read_text(encoding="utf-8")
    worker = project.start("worker", "--reload")
    worker.wait_for("Worker started")
    project.write("app.py", "import time; print('importing', flush=True); time.sleep(1000)")
    worker.wait_for("importing")
    project.write("app.py", source.replace("text * 2", "text * 3"))
    assert project.perform("durable", text="a") == "aaa"
    worker.kill()  # This also waits for the reloader's child.


def test_ctrl_c_interrupts_a_blocking_wait(project: Project) -> None:
    command = project.start("dispatch", "hold", "{}", "--wait")
    command.wait_for("Waiting for run")
    assert command.stop() == 130


@windows_only
@pytest.mark.parametrize("option", ["--processes", "--max-memory", "--freeze-timeout"])
def test_supervisor_options_are_rejected(project: Project, option: str) -> None:
    assert f"{option} requires Linux or macOS" in project.run("worker", option, "100", status=2)
    assert not (project.directory / "actorjobs.db").exists()


def test_output_survives_a_legacy_encoding(project: Project) -> None:
    project.environment["PYTHONIOENCODING"] = "cp1252"
    run = json.loads(project.run("dispatch", "threaded", json.dumps({"text": TEXT}), "--json").splitlines()[-1])
    assert r"\u65e5" in project.run("runs", "show", run["id"])
    assert TEXT in str(json.loads(project.run("runs", "show", run["id"], "--json")))
