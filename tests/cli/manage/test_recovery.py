"""The commands recommend only the recoveries that work, and report the children that they include or skip."""

from __future__ import annotations

import asyncio

import pytest

from tests.cli.conftest import Cli, Shell
from tests.support.dead_letters import Failures, create_failures

APP = """
import actorjobs as aj
from tests.support.dead_letters import JOBS

runtime = aj.Runtime(jobs=JOBS)
"""


@pytest.fixture
def failures(shell: Shell, cli: Cli, empty_store: None) -> Failures:
    (shell.directory / "shop.py").write_text(APP, encoding="utf-8")
    return asyncio.run(create_failures())


def find_groups(cli: Cli) -> dict[str, str]:
    return {group["job"].removeprefix("billing:"): group["id"] for group in cli.json("errors", "list")}


def test_error_groups_have_the_remedies_that_work(cli: Cli, failures: Failures) -> None:
    def list_remedies() -> dict[str, list[str]]:
        return {group["job"].removeprefix("billing:"): group["remedies"] for group in cli.json("errors", "list")}

    others = {"saga": ["replay"], "quote": [], "refund": ["retry", "edit"]}
    assert list_remedies() == {"invoice": ["retry"], "charge": ["retry"], **others}
    assert "Also retried 1 child run that made it fail." in cli("runs", "retry", failures.invoice)[1]
    assert list_remedies() == {"charge": [], **others}


@pytest.mark.slow
def test_doctor_and_errors_show_give_advice_that_works(cli: Cli, failures: Failures) -> None:
    groups = find_groups(cli)
    doctor = " ".join(cli("doctor")[1].split())
    for job, group_id in groups.items():
        shown = " ".join(cli("errors", "show", group_id)[1].split())
        can_retry = job in ("invoice", "charge", "refund")
        assert (f"errors retry {group_id}" in shown, f"errors retry {group_id}" in doctor) == (can_retry, can_retry)
        assert ("runs replay" in shown) == (job in ("saga", "refund"))
    assert [run["id"] for run in cli.json("runs", "list", "--error", groups["saga"])["runs"]] == [failures.saga]
    assert cli.json("runs", "replay", failures.saga)["replay_of"] == failures.saga
    assert cli.json("runs", "replay", failures.invalid, "--payload", '{"amount": 10}')["payload"] == {"amount": 10}


@pytest.mark.slow
def test_explain_gives_advice_that_works(cli: Cli, failures: Failures) -> None:
    def advise(run_id: str) -> str:
        return str(cli.json("runs", "explain", run_id)["reasons"][-1])

    assert advise(failures.invoice) == "`runs retry` gives it all of its attempts again."
    assert advise(failures.abandoned).startswith(f"Run {failures.dunning} has stopped waiting")
    assert "`runs retry --from-step price`" in advise(failures.quote)
    assert "`runs replay` starts over" in advise(failures.saga)
    assert "deploy a fix and use `runs retry`" in advise(failures.invalid)
    assert "`runs replay --payload JSON`" in advise(failures.invalid)


@pytest.mark.slow
def test_errors_retry_counts_included_children(cli: Cli, failures: Failures) -> None:
    group_id = find_groups(cli)["invoice"]
    _, output, errors = cli("errors", "retry", group_id, "--dry-run")
    assert "2 runs matched" in output
    assert "The count includes any dead-lettered children" in errors
    assert "2 of 2 runs done" in cli("errors", "retry", group_id, "--yes")[1]


@pytest.mark.slow
@pytest.mark.parametrize("command", [("errors", "retry"), ("runs", "replay", "--error")])
def test_abandoned_child_is_retried_only_by_its_parent(cli: Cli, failures: Failures, command: tuple[str, ...]) -> None:
    status, output, errors = cli(*command, find_groups(cli)["charge"], "--yes")
    assert (status, "1 of 2 runs done" in output) == (1, True)
    assert f"Run {failures.abandoned}: This run was skipped" in errors
    assert cli.json("runs", "retry", "--parent", failures.dunning, "--yes")["done"] == 1
    assert cli.json("runs", "show", failures.abandoned)["run"]["state"] == "queued"
