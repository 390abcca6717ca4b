"""Tests for `actorjobs schedules`."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli, Shell


@pytest.mark.slow
def test_next_needs_neither_store_nor_application(shell: Shell) -> None:
    expression = ["schedules", "next", "30 2 * * *", "--tz", "Europe/Berlin", "--from", "2027-03-27T12:00Z"]
    result = shell(
        *expression, "--count", "4", "--json", ACTORJOBS_APP="", ACTORJOBS_STORE_URL="postgresql://nowhere/x"
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout == '["2027-03-28T01:00Z","2027-03-29T00:30Z","2027-03-30T00:30Z","2027-03-31T00:30Z"]\n'


def test_next_reports_invalid_input_in_one_line(cli: Cli) -> None:
    for arguments in (["*/90 * * * *"], ["0 7 * * *", "--tz", "Nope"], ["0 9\n* * 1"], ["@daily", "--from", "noon"]):
        status, output, errors = cli("schedules", "next", *arguments, "--json")
        assert (status, output, errors.count("\n")) == (2, "", 1)
    assert cli("schedules", "next", "@yearly", "--from", "9990-01-01", "--count", "20")[0] == 2


SCHEDULED = """
runtime = aj.Runtime(
    jobs=[welcome],
    schedules=[aj.Schedule("mail:daily", job=welcome, payload=Mail(email="ada"), cron="0 7 * * *", tz="Europe/Berlin")],
)
"""


@pytest.mark.slow
def test_list_run_pause_and_resume(shell: Shell, cli: Cli) -> None:
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(SCHEDULED)
    assert shell("worker", "--burst").returncode == 0
    [listed] = cli.json("schedules", "list")
    assert (listed["name"], listed["tz"], listed["has_worker"]) == ("mail:daily", "Europe/Berlin", False)
    assert "not declared by any active worker" in cli("schedules", "list")[1]
    assert "not declared by any active worker: mail:daily" in cli("doctor")[1]
    dispatched = cli.json("schedules", "run", "mail:daily")
    assert cli.json("runs", "show", dispatched["id"])["run"]["meta"]["schedule"] == "mail:daily"
    assert cli.json("schedules", "pause", "mail:daily", "--reason", "holidays")[0]["reason"] == "holidays"
    assert "paused: holidays" in cli("schedules", "list")[1]
    assert cli.json("schedules", "resume", "mail:daily")[0]["next_at"] == listed["next_at"]
    status, _, errors = cli("schedules", "run", "mail:never")
    assert (status, errors.count("\n")) == (2, 1)


TENANT_SCHEDULES = """
async def store_schedules():
    envelope = welcome.envelope(Mail(email="ada"), tenant="acme")
    async with runtime.client():
        await runtime.schedules._declare([aj.Schedule("declared", job=envelope, cron="@daily")])
        await runtime.schedules.put(aj.Schedule("dynamic", job=envelope, cron="@daily"))

asyncio.run(store_schedules())
"""


@pytest.mark.slow
def test_list_shows_the_tenant_and_delete_protects_declared_schedules(shell: Shell, cli: Cli) -> None:
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(TENANT_SCHEDULES)
    assert cli("schedules", "list")[1].count(" acme ") == 2
    assert cli.json("schedules", "delete", "dynamic") == {"deleted": "dynamic"}
    assert cli("schedules", "delete", "dynamic")[0] == 2
    status, _, errors = cli("schedules", "delete", "declared")
    assert (status, "is declared in code" in errors) == (2, True)
    assert [schedule["name"] for schedule in cli.json("schedules", "list")] == ["declared"]
    assert cli("schedules", "delete", "declared", "--force")[0] == 0
    assert cli.json("schedules", "list") == []


ENDED_SCHEDULE = """
from datetime import UTC, datetime

async def store_schedule():
    bounds = {"start_at": datetime(2020, 1, 1, tzinfo=UTC), "end_at": datetime(2020, 3, 1, tzinfo=UTC)}
    async with runtime.client():
        sale = aj.Schedule("sale", job=welcome, payload=Mail(email="ada"), every=14 * 86400, **bounds)
        await runtime.schedules.put(sale)

asyncio.run(store_schedule())
"""


def test_list_shows_bounds_and_state(shell: Shell, cli: Cli) -> None:
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(ENDED_SCHEDULE)
    words = set(cli("schedules", "list")[1].split())
    assert {"1209600", "2020-01-01T00:00Z", "2020-03-01T00:00Z", "ended"} <= words
    [listed] = cli.json("schedules", "list")
    assert (listed["state"], listed["next_at"], listed["end_at"][:10]) == ("ended", None, "2020-03-01")


@pytest.mark.long
def test_generated_schedule_can_be_registered(shell: Shell, cli: Cli) -> None:
    created = cli.json("make", "schedule", "reports:generate", "--cron", "*/5 * * * *", "--tz", "Europe/Berlin")
    statement = created["register"]["import"]
    names = ("generate_reports", "generate_reports_schedule")
    assert statement == f"from jobs.generate_reports import {', '.join(names)}"
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(f"\n{statement}\nruntime = aj.Runtime(jobs=[{names[0]}], schedules=[{names[1]}])\n")
    assert shell("worker", "--burst").returncode == 0
    assert [schedule["cron"] for schedule in shell.json("schedules", "list")] == ["*/5 * * * *"]
    assert cli("make", "schedule", "reports:send", "--cron", "often")[0] == 2
