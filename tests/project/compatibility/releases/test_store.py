"""This release opens, upgrades, and finishes the stores that each release wrote."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
import sqlalchemy as sa

import actorjobs as aj
from actorjobs._store.schema.tables import HEAD, VERSION_TABLE
from actorjobs._store.sql.migrate import upgrade
from tests.project.compatibility.releases import jobs
from tests.project.compatibility.releases.stores import STORES, UPGRADED_AT, call, load_store, migrate, read_cases
from tests.project.compatibility.schemas import build_schema, describe_schema
from tests.support.waiting import TIMEOUT_SECONDS

STATES = ("scheduled", "queued", "running", "retrying", "succeeded", "dead_lettered", "canceled", "expired")
RESULTS = {
    **{state: state for state in STATES},
    "running": None,  # A worker on a virtual clock never rescues runs.
    "durable, waiting": "reserved, shipped, approved by grace",
    "durable, sleeping": "reserved, shipped, approved by ada",
    "link a": "a",
    "link b": "ab",
    "link c": "abc",
    "member 1": "member 1",
    "member 2": "member 2",
    "callback": ["member 1", "member 2"],
    **{f"{kind} {number}": number for kind in ("ordered", "chunked") for number in (1, 2, 3)},
    **dict.fromkeys(jobs.UNIQUE_RULES, 7),
    "tick": "tick",
}
REMAINING_CALLS = [
    *("scheduled", "queued", "retrying", "dead_lettered", "canceled", "expired"),
    *("shipped waiting", "shipped sleeping", "ab", "abc", "member 2", "summary"),
    *("entry 1", "entry 2", "entry 3", "chunk [1, 2, 3]", "tick"),
    *("reindexed 7" for _ in jobs.UNIQUE_RULES),
]
"""The side effects that the release had not yet performed."""


def read_revision(connection: sa.Connection) -> str:
    return connection.scalar(sa.text(f"SELECT version_num FROM {VERSION_TABLE}"))


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock(UPGRADED_AT)


@pytest.fixture(params=STORES)
async def store_url(request: pytest.FixtureRequest, every_server: str | None, tmp_path: Path) -> AsyncGenerator[str]:
    async with load_store(request.param, every_server, tmp_path) as url:
        # Opening a SQLite file upgrades it.
        if every_server is not None and await call(url, read_revision) != HEAD:
            with pytest.raises(aj.errors.SchemaOutdated, match="Run `actorjobs db upgrade`"):
                await aj.Runtime(store=url).open()
            await migrate(url)
        yield url


@pytest.fixture
async def client(store_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with jobs.make_runtime(store_url, clock).client() as runtime:
        yield runtime


@pytest.mark.slow
@pytest.mark.usefixtures("client")
async def test_upgraded_schema_equals_a_new_schema(store_url: str, every_server: str | None) -> None:
    upgraded = await call(store_url, lambda connection: set(describe_schema(connection)))
    assert upgraded == await build_schema(every_server or "sqlite", upgrade)


@pytest.mark.slow
async def test_runs_are_readable(client: aj.Runtime) -> None:
    cases = await read_cases(client)
    assert [cases[state].state for state in STATES] == list(STATES)
    assert [name for name, run in cases.items() if run.corruption] == []
    assert (cases["succeeded"].tenant, cases["succeeded"].result) == ("acme", "succeeded")
    [attempt] = await client.runs.attempts(cases["dead_lettered"].id)
    assert attempt.error is not None
    assert attempt.error.message == "The first attempt fails."


@pytest.mark.slow
async def test_stored_keys_still_deduplicate(client: aj.Runtime) -> None:
    cases = await read_cases(client)
    for name, rule in jobs.UNIQUE_RULES.items():
        assert (await jobs.reindex.options(unique=rule).dispatch(7)).id == cases[name].id, name
    with aj.tenant("acme"):
        assert (await jobs.echo.options(idempotency_key="once").dispatch("succeeded")).id == cases["succeeded"].id


async def test_runs_finish_after_an_upgrade_without_repeating_work(store_url: str, clock: aj.VirtualClock) -> None:
    jobs.calls.clear()
    async with jobs.make_runtime(store_url, clock) as runtime:
        assert await runtime.store.schema_version() == HEAD
        cases = await read_cases(runtime)
        await runtime.queues.resume("paused")
        await runtime.runs.send(cases["durable, waiting"].id, "approval", "grace")
        for state in ("dead_lettered", "canceled", "expired"):
            await runtime.runs.retry(cases[state].id)
        await clock.advance(minutes=15)

        assert {name: run.result for name, run in (await read_cases(runtime)).items() if name in RESULTS} == RESULTS
        assert [batch.state for batch in await runtime.batches.list()] == [aj.types.BatchState.SUCCEEDED]
    assert sorted(jobs.calls) == sorted(REMAINING_CALLS)
    assert [name for name in jobs.calls if name.startswith("entry")] == ["entry 1", "entry 2", "entry 3"]


@pytest.mark.slow
async def test_guarantees_of_0_2_still_hold(store_url: str, clock: aj.VirtualClock) -> None:
    jobs.calls.clear()
    async with jobs.make_runtime(store_url, clock) as runtime:
        cases = await read_cases(runtime)
        assert (await jobs.render.dispatch(7)).id == cases["unique with a default"].id
        with pytest.raises(aj.RunStateConflict, match="compensat"):
            await runtime.runs.retry(cases["compensated"].id)
        await clock.settle()
        await runtime.runs.retry(cases["held 1"].id)
        await clock.settle()
    assert jobs.calls == ["transfer 1", "transfer 2"]


@pytest.mark.slow
async def test_retry_restores_the_canceled_dependent(client: aj.Runtime) -> None:
    cases = await read_cases(client)
    assert cases["canceled dependent"].state == "canceled"
    await client.runs.retry(cases["canceled dependency"].id)
    assert (await client.runs.get(cases["canceled dependent"].id)).is_blocked


@pytest.mark.long
async def test_running_run_resumes_from_its_checkpoint(store_url: str, client: aj.Runtime) -> None:
    """The run is rescued when the lease of the old worker has expired."""
    running = (await read_cases(client))["running"]
    async with jobs.make_runtime(store_url, aj.SystemClock()) as runtime:
        assert (await runtime.runs.wait(running.id, TIMEOUT_SECONDS)).result == "resumed at page 7"
        assert [entry.value async for entry in runtime.runs.read_stream(running.id)] == ["first", "second"]
