"""`actorjobs schedules`."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Here, Shell


def test_next_needs_neither_store_nor_application(shell: Shell) -> None:
    expression = ["schedules", "next", "30 2 * * *", "--tz", "Europe/Berlin", "--from", "2027-03-27T12:00Z"]
    done = shell(*expression, "--count", "4", "--json", ACTORJOBS_APP="", ACTORJOBS_STORE_URL="postgresql://nowhere/x")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == '["2027-03-28T01:00Z","2027-03-29T00:30Z","2027-03-30T00:30Z","2027-03-31T00:30Z"]\n'


def test_next_refuses_in_one_line(here: Here) -> None:
    for arguments in (["*/90 * * * *"], ["0 7 * * *", "--tz", "Nope"], ["0 9\n* * 1"], ["@daily", "--from", "noon"]):
        status, output, errors = here("schedules", "next", *arguments, "--json")
        assert (status, output, errors.count("\n")) == (2, "", 1)
    assert here("schedules", "next", "@yearly", "--from", "9990-01-01", "--count", "20")[0] == 2


SCHEDULED = """
runtime = aj.Runtime(
    jobs=[welcome],
    schedules=[aj.Schedule("mail:daily", job=welcome, payload=Mail(email="ada"), cron="0 7 * * *", tz="Europe/Berlin")],
)
"""


def test_list_run_pause_and_resume(shell: Shell, here: Here) -> None:
    with (shell.folder / "shop.py").open("a", encoding="utf-8") as app:
        app.write(SCHEDULED)
    assert shell("worker", "--burst").returncode == 0
    [listed] = here.json("schedules", "list")
    assert (listed["name"], listed["tz"], listed["has_worker"]) == ("mail:daily", "Europe/Berlin", False)
    assert "not declared by any living worker" in here("schedules", "list")[1]
    assert "not declared by any living worker: mail:daily" in here("doctor")[1]
    made = here.json("schedules", "run", "mail:daily")
    assert here.json("runs", "show", made["id"])["run"]["meta"]["schedule"] == "mail:daily"
    assert here.json("schedules", "pause", "mail:daily", "--reason", "holidays")[0]["reason"] == "holidays"
    assert "paused: holidays" in here("schedules", "list")[1]
    assert here.json("schedules", "resume", "mail:daily")[0]["next_at"] == listed["next_at"]
    status, _, errors = here("schedules", "run", "mail:never")
    assert (status, errors.count("\n")) == (2, 1)


@pytest.mark.long
def test_a_schedule_is_made_and_registered(shell: Shell, here: Here) -> None:
    made = here.json("make", "schedule", "reports:generate", "--cron", "*/5 * * * *", "--tz", "Europe/Berlin")
    statement, names = made["register"]["import"], ("generate_reports", "generate_reports_schedule")
    assert statement == f"from jobs.generate_reports import {', '.join(names)}"
    with (shell.folder / "shop.py").open("a", encoding="utf-8") as app:
        app.write(f"\n{statement}\nruntime = aj.Runtime(jobs=[{names[0]}], schedules=[{names[1]}])\n")
    assert shell("worker", "--burst").returncode == 0
    assert [one["cron"] for one in shell.json("schedules", "list")] == ["*/5 * * * *"]
    assert here("make", "schedule", "reports:send", "--cron", "often")[0] == 2
