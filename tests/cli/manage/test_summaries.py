"""Tests that `errors list` and `queues list` agree with the dashboard."""

from __future__ import annotations

import asyncio

import pytest

import actorjobs as aj
from actorjobs._store.records import WorkerMetadata
from tests.cli.conftest import Cli
from tests.store.conformance.search import create_failed_run, failure
from tests.store.conformance.support import envelope, insert_runs
from tests.support.actor_status import register_workers


@pytest.mark.slow
def test_error_groups_are_paged(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail() -> None:
        async with aj.Runtime().client() as runtime:
            for name in "ABC":
                await create_failed_run(runtime.store, failure("refused", name=name))

    asyncio.run(fail())
    monkeypatch.setattr("actorjobs._store.admin.error_groups.MAX_GROUPS", 2)
    assert "Showing 2 of 3 groups. To see more, pass --offset 2." in cli("errors", "list")[2]
    groups = cli.json("errors", "list") + cli.json("errors", "list", "--offset", "2")
    assert sorted(group["error"]["name"] for group in groups) == ["A", "B", "C"]


def test_concurrency_is_that_of_active_workers(cli: Cli) -> None:
    async def register() -> None:
        async with aj.Runtime().client() as runtime:
            store = runtime.store
            await insert_runs(store, envelope(queue="mail"))
            await register_workers(
                store, staying=WorkerMetadata(queues={"mail": 17}), leaving=WorkerMetadata(queues={"mail": 23})
            )
            await store.workers.heartbeat("leaving", is_draining=True)

    asyncio.run(register())
    output = cli("queues", "list")[1]
    assert "17" in output
    assert "23" not in output
