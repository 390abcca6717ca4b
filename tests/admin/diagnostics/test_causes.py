"""`diagnose()` reports each cause once."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

import actorjobs as aj
from actorjobs._codec import error_group
from actorjobs._model.run import ErrorInfo
from actorjobs.admin import Finding
from tests.store.databases import write_schedule
from tests.support.waiting import becomes


@aj.job("causes:report")
async def report() -> None: ...


@aj.job("causes:call", limits=[aj.Concurrency(4, key="vendor"), aj.Ordered(by="account")])
async def call(account: int, seconds: int) -> None:
    raise aj.Snooze(seconds, pause="vendor")


async def list_problems(runtime: aj.Runtime) -> list[Finding]:
    """Return the problems that do not depend on the test machine."""
    findings = await runtime.diagnose()
    return [each for each in findings if each.level != "ok" and each.check not in ("clock", "disk", "checkpoints")]


async def test_missing_worker_is_one_finding(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[report]).client() as client:
        await report.dispatch()
        for number in range(5):
            await client.schedules.put(aj.Schedule(f"customer-{number}", job=report, every=60))
            await write_schedule(client.store, f"customer-{number}", due_at=datetime.now(UTC) - timedelta(days=1))
        [finding] = await list_problems(client)
    assert (finding.check, finding.level) == ("workers", "error")
    _, queue, schedule, rest = finding.message.splitlines()
    assert queue.startswith("queue default: no active worker")
    assert (schedule.endswith("is overdue by 1 d"), rest) == (True, "and 4 more with the same cause")


@pytest.mark.slow_variants
@pytest.mark.parametrize("seconds", [60, 3600])
async def test_long_pause_is_logged_once_and_is_the_cause_of_its_backlog(
    sqlite_url: str, caplog: pytest.LogCaptureFixture, seconds: int
) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[call]) as runtime:
        await runtime.dispatch_many([call.envelope(number % 4, seconds) for number in range(12)])

        async def is_paused() -> bool:
            [usage] = [usage for usage in await runtime.limits.list() if usage.key == "vendor"]
            return usage.paused_until is not None and not usage.running

        await becomes(is_paused)
        problems = [finding for finding in await list_problems(runtime) if "vendor" in finding.message]
    is_long = seconds > 60
    assert caplog.text.count("has paused the limit 'vendor'") == is_long
    assert [finding.check for finding in problems] == ["limits"] * is_long
    assert all("waiting for limits, mostly vendor" in finding.message for finding in problems)


async def test_schedule_that_the_code_no_longer_declares_is_not_overdue(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[report], schedules=[aj.Schedule("old", job=report, every=3600)]):
        pass
    async with aj.Runtime(store=sqlite_url).client() as client:
        await write_schedule(client.store, "old", due_at=datetime.now(UTC) - timedelta(hours=1))
        assert list(await client.store.schedules.overdue()) == ["old"]
        async with aj.Runtime(store=sqlite_url, jobs=[call]):
            assert await client.store.schedules.overdue() == {}
            assert [finding.level for finding in await list_problems(client)] == ["warning"]


def test_error_group_survives_a_deploy_to_another_directory() -> None:
    def find_group(path: str) -> str:
        return error_group("job", ErrorInfo(name="KeyError", message="", stack=f'  File "{path}", line 1, in send'))

    assert find_group("/releases/1/mail.py") == find_group("/releases/2/mail.py") == find_group(r"C:\app\mail.py")
    assert find_group("/releases/1/mail.py") != find_group("/releases/1/sms.py")
