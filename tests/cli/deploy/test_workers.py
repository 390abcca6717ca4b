"""Tests for actors in `actorjobs workers list`."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import actorjobs as aj
from actorjobs._store.records import WorkerMetadata
from tests.cli.conftest import Cli
from tests.support.actor_status import FAILING, HEALTHY, HOSTILE_ERROR, RESTARTING, RESTARTS, register_workers

pytestmark = pytest.mark.usefixtures("empty_store")


def register(**workers: WorkerMetadata) -> None:
    async def write() -> None:
        async with aj.Runtime(store="sqlite:///actorjobs.db").client() as client:
            await register_workers(client.store, **workers)

    asyncio.run(write())


def test_json_has_the_actors_and_the_errors_of_unavailable_queues(cli: Cli) -> None:
    register(failing=FAILING, restarting=RESTARTING)
    failing, restarting = cli.json("workers", "list")
    assert failing["errors"] == {"queue mail": FAILING.unavailable_queues["mail"]}
    assert restarting["errors"] == {}
    assert restarting["actors"] == {
        "mail": {"name": "Mailer", "ready": 1, "restarts": RESTARTS, "last_error": HOSTILE_ERROR, "last_error_at": None}
    }


def test_actors_fit_in_80_columns(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    register(healthy=HEALTHY, restarting=RESTARTING)
    output = cli("workers", "list")[1]
    text = " ".join(output.split())
    assert text.count(" active") == 2
    assert "mail Mailer 2 of 2 none" in text
    assert "mail Mailer 1 of 2 " + ", ".join(f"{reason}={count}" for reason, count in RESTARTS.items()) in text
    assert r"Last actor error in queue mail: OSError: [red]<b>ada@example.org</b> \x1b[2J is unknown" in text
    assert all(len(line) <= 80 for line in output.splitlines() if "OSError" not in line)


def test_worker_with_an_unavailable_queue_is_degraded(cli: Cli) -> None:
    register(failing=FAILING)
    output = cli("workers", "list")[1]
    assert "degraded: queue mail" in output
    assert "queue mail: An actor failed to start: OSError" in output
    assert "Queue mail is unavailable: An actor failed to start: OSError" in output
    assert "\x1b" not in output


def test_worker_without_actors_has_no_second_table(cli: Cli) -> None:
    register(plain=replace(HEALTHY, actors={}))
    assert "Actors" not in cli("workers", "list")[1]
