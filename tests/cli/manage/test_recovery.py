"""The commands recommend only the recoveries that work, and report the children that they include or skip."""

from __future__ import annotations

import asyncio
import json

import pytest

import actorjobs as aj
from tests.cli.conftest import Cli, Shell
from tests.support.dead_letters import JOBS, Failures, charge, create_failures, refund
from tests.support.waiting import TIMEOUT_SECONDS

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
    assert f"`runs retry {failures.abandoned} --force`" in advise(failures.abandoned)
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
def test_abandoned_child_is_retried_only_by_force(cli: Cli, failures: Failures, command: tuple[str, ...]) -> None:
    status, output, errors = cli(*command, find_groups(cli)["charge"], "--yes")
    assert (status, "1 of 2 runs done" in output) == (1, True)
    assert errors.startswith(f"Run {failures.abandoned} is obsolete")
    assert cli.json("runs", "retry", "--parent", failures.dunning, "--yes", status=1)["done"] == 0
    assert cli.json("runs", "retry", "--parent", failures.dunning, "--yes", "--force")["done"] == 1
    assert cli.json("runs", "show", failures.abandoned)["run"]["state"] == "queued"


@pytest.mark.slow
@pytest.mark.parametrize("by_id", [False, True])
def test_replay_takes_its_overrides(cli: Cli, failures: Failures, by_id: bool) -> None:
    for run_id, criteria, flag in (
        (failures.dunning, ("--job", "billing:dunning", "--state", "succeeded"), "--again"),
        (failures.abandoned, ("--parent", failures.dunning), "--force"),
    ):
        selection = (run_id,) if by_id else (*criteria, "--yes")
        status, _, errors = cli("runs", "replay", *selection)
        assert (status, flag in errors) == (1, True)
        assert cli("runs", "replay", *selection, flag)[0] == 0
        assert cli.json("runs", "show", run_id)["run"]["replayed_as"] is not None


@pytest.mark.slow
def test_cancel_prints_its_notes_and_keeps_json_valid(cli: Cli, failures: Failures) -> None:
    assert "This includes 1 dead letter. 1 durable run" in cli("tenants", "cancel", "acme", "--dry-run")[2]
    _, output, errors = cli("runs", "cancel", failures.quote)
    assert ("dead-lettered" in output, "runs cancel --force" in errors) == (False, True)
    successor = cli.json("runs", "replay", failures.invalid)["id"]
    _, output, errors = cli("runs", "cancel", failures.invalid, "--json")
    assert (json.loads(output)["id"], f"applies to run {successor} instead" in errors) == (successor, True)


@pytest.mark.slow
def test_delete_and_reschedule_accept_force_only_with_an_id(cli: Cli, failures: Failures) -> None:
    async def dispatch() -> tuple[str, str]:
        async with aj.Runtime(jobs=JOBS).client() as runtime:
            async with runtime.batch("refunds") as batch:
                member = await batch.dispatch(refund, 1)
            return member.id, (await refund.options(after=[batch]).dispatch(2)).id

    member, blocked = asyncio.run(dispatch())
    for command in (("delete",), ("reschedule", "--now")):
        assert "--force requires a run ID" in cli("runs", *command, "--all", "--yes", "--force")[2]
    assert "--force" in cli("runs", "reschedule", blocked, "--now")[2]
    assert cli.json("runs", "show", blocked)["status"] == "blocked"
    assert cli("runs", "reschedule", blocked, "--now", "--force")[0] == 0
    assert cli.json("runs", "show", blocked)["status"] != "blocked"
    cli.json("runs", "delete", member, "--force")
    assert [batch["failed"] for batch in cli.json("batches", "list")] == [0]


@pytest.mark.slow
def test_refused_ticks_are_reported_once(cli: Cli, failures: Failures) -> None:
    async def fail_ticks() -> None:
        async with aj.Runtime(jobs=JOBS) as runtime:
            await runtime.schedules.put(aj.Schedule("fees", job=charge, cron="@yearly", overlap="skip"))
            for _ in range(3):
                await runtime.runs.wait((await runtime.schedules.run_now("fees")).id, TIMEOUT_SECONDS)

    asyncio.run(fail_ticks())
    status, _, errors = cli("runs", "retry", "--job", "billing:charge", "--yes")
    assert (status, "Left 2 runs unchanged" in errors, errors.count("does not allow overlap")) == (1, True, 1)


@pytest.mark.slow
def test_error_group_is_retried_by_force(cli: Cli, failures: Failures) -> None:
    group_id = find_groups(cli)["charge"]
    assert "may be skipped or refused" in cli("errors", "retry", group_id, "--dry-run")[2]
    status, output, _ = cli("errors", "retry", group_id, "--yes", "--force")
    assert (status, "2 of 2 runs done" in output) == (0, True)
    assert cli.json("runs", "show", failures.abandoned)["run"]["state"] == "queued"


@pytest.mark.slow
@pytest.mark.parametrize("by_id", [True, False])
def test_commands_without_the_app_print_their_notes_once(
    cli: Cli, failures: Failures, by_id: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("ACTORJOBS_APP")
    selection = [failures.invalid] if by_id else ["--job", "billing:refund", "--yes"]
    status, output, errors = cli("runs", "replay", *selection, "--delay", "3600", "--json")
    assert (status, errors.count("--app"), errors.count("queue 'default'")) == (0, 1, 1)
    selection = [json.loads(output)["id"]] if by_id else [*selection, "--state", "scheduled"]
    assert cli("runs", "reschedule", *selection, "--at", "2h")[2].count("--app") == 1
    assert cli("runs", "reschedule", *selection, "--now")[2] == ""
    assert "--app" not in caplog.text


@pytest.mark.slow
def test_bulk_retry_fails_for_runs_that_are_out_of_order(cli: Cli) -> None:
    @aj.job("ordered:apply", limits=aj.Ordered(), retries=0)
    async def post(fails: bool) -> None:
        if fails:
            raise ConnectionError

    async def overtake() -> None:
        async with aj.Runtime(jobs=[post]):
            handles = [await post.dispatch(fails) for fails in (True, True, False)]
            await handles[-1].result(timeout=TIMEOUT_SECONDS)

    asyncio.run(overtake())
    status, _, errors = cli("runs", "retry", "--all", "--yes")
    assert (status, "Left 2 runs unchanged" in errors, "It is out of order" in errors) == (1, True, True)
    assert cli("runs", "retry", "--all", "--yes", "--force")[0] == 0
