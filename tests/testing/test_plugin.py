"""Tests for the pytest plugin's fixtures."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.testing import RecordingDispatcher
from actorjobs.testing.harness import JobHarness

pytest_plugins = ["pytester"]


class Mail(BaseModel):
    to: str


SENT: list[str] = []


@aj.job("plugin:mail", retry=aj.Retry(attempts=3, backoff=aj.Fixed(60)))
async def mail(payload: Mail, ctx: aj.JobContext) -> None:
    if ctx.attempt < 3:
        raise ConnectionError("not yet")
    SENT.append(payload.to)


@pytest.fixture
def harness(job_harness: Callable[..., JobHarness]) -> JobHarness:
    SENT.clear()
    return job_harness(mail)


async def test_recorded_jobs_records_dispatches(recorded_jobs: RecordingDispatcher) -> None:
    await mail.dispatch(Mail(to="ada"))
    recorded_jobs.assert_dispatched(mail, Mail(to="ada"), times=1)


def test_recorded_jobs_works_without_an_event_loop(recorded_jobs: RecordingDispatcher) -> None:
    mail.dispatch_sync(Mail(to="ada"))
    assert [envelope.payload for envelope in recorded_jobs.dispatches] == [{"to": "ada"}]


@pytest.mark.slow
async def test_recorded_jobs_works_alongside_a_runtime(recorded_jobs: RecordingDispatcher, harness: JobHarness) -> None:
    async with harness as jobs:
        await mail.dispatch(Mail(to="ada"))
        run = await jobs.runtime.dispatch(mail, Mail(to="eve"))
        await jobs.advance(minutes=3)
        assert (await run.run()).state is aj.RunState.SUCCEEDED
    recorded_jobs.assert_dispatched(mail, Mail(to="ada"), times=1)
    assert SENT == ["eve"]


@pytest.mark.parametrize("is_open", [False, True])
async def test_recorded_jobs_captures_dispatches_on_a_runtime(recorded_jobs, make_runtime, is_open: bool) -> None:
    runtime = make_runtime(mail)
    async with runtime.client() if is_open else nullcontext():
        run = await runtime.dispatch(mail, Mail(to="ada"))
        [other] = await runtime.dispatch_many([mail.envelope(Mail(to="ada"))])
        await aj.Producer(broker="amqp://unused.invalid").dispatch(mail, Mail(to="ada"))
        recorded_jobs.assert_dispatched(mail, Mail(to="ada"), times=3)
        assert (await run.run()).payload == (await other.run()).payload
        assert not (is_open and await runtime.runs.list())


async def test_harness_replaces_the_schedules_of_a_runtime(job_harness) -> None:
    runtime = aj.Runtime(jobs=[mail], schedules=[aj.Schedule("often", job=mail, payload=Mail(to="ada"), every=900)])
    monthly = aj.Schedule("monthly", job=mail, payload=Mail(to="eve"), cron="@monthly")
    for schedules, names in (([], []), ([monthly], ["monthly"]), (None, ["often"])):
        async with job_harness(runtime, schedules=schedules):
            assert [schedule.name for schedule in await runtime.schedules.list()] == names


async def test_recording_does_not_leak_into_later_tests() -> None:
    with pytest.raises(aj.errors.NoRuntime):
        await mail.dispatch(Mail(to="ada"))


@pytest.mark.slow
async def test_harness_runs_jobs_in_virtual_time(harness: JobHarness) -> None:
    async with harness as jobs:
        run = await mail.dispatch(Mail(to="ada"))
        await jobs.drain()
        assert (await run.run()).state is aj.RunState.RETRYING
        await jobs.advance(minutes=3)
        assert (await run.run()).state is aj.RunState.SUCCEEDED
    assert SENT == ["ada"]


@pytest.mark.long
def test_fixtures_are_available_in_another_project(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import asyncio
        import actorjobs as aj

        @aj.job("hello")
        async def hello(name: str) -> str:
            return f"hello {name}"

        def test_recorded(recorded_jobs):
            hello.dispatch_sync("ada")
            recorded_jobs.assert_dispatched(hello, times=1)

        def test_performed(job_harness):
            async def main():
                async with job_harness(hello) as jobs:
                    run = await hello.dispatch("ada")
                    await jobs.drain()
                    assert await run.result() == "hello ada"
            asyncio.run(main())
        """
    )
    result = pytester.runpytest_subprocess("-p", "no:cacheprovider")
    result.assert_outcomes(passed=2)


@pytest.mark.slow
async def test_harness_ignores_the_broker_in_the_environment(
    job_harness: Callable[..., JobHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ACTORJOBS_BROKER_URL", "amqp://unknown@127.0.0.1:1/")
    async with job_harness(mail) as jobs:
        assert jobs.runtime.health == {}


def test_every_test_has_its_own_store(job_harness: Callable[..., JobHarness], tmp_path: Path) -> None:
    assert str(tmp_path) in job_harness(mail).runtime.settings.store_url
