"""Tests for showing, messaging, canceling and purging durable runs."""

from __future__ import annotations

import asyncio
import importlib
import textwrap

import pytest

from actorjobs._codec.redaction import REDACTED
from tests.cli.conftest import Cli, Shell
from tests.cli.test_diagnostics import FakeTerminal
from tests.support.waiting import becomes

APP = """
    from pydantic import BaseModel, Field
    import actorjobs as aj

    class Approval(BaseModel):
        amount: int
        signature: str = Field("", repr=False)

    @aj.job("shop:pack", queue="orders")
    async def pack() -> None: ...

    async def decline() -> None:
        raise ConnectionError("declined")

    @aj.job("shop:order", queue="orders", messages={"approval": Approval, "note": Approval})
    async def order(ctx: aj.DurableContext, password: str) -> str:
        ctx.log.info("signing in with %s\\n\\x1b[31m", password)
        try:
            await ctx.options(retry=aj.Retry(2, backoff=aj.Fixed(0))).step("charge", decline)
        except aj.StepFailed:
            await ctx.step("sign in", lambda: {"user": "ada", "url": f"/home/{password}"})
        await ctx.dispatch("pack", pack.options(delay=3600))
        return (await ctx.wait_for("approval", Approval)).signature

    runtime = aj.Runtime(jobs=[order, pack])
"""


@pytest.fixture
def app(shell: Shell) -> None:
    (shell.directory / "shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")


@pytest.fixture
def run_id(app: None, cli: Cli) -> str:
    """Return the ID of a run that is waiting for its approval and has a scheduled child."""
    shop = importlib.import_module("shop")

    async def start() -> str:
        async with shop.aj.Runtime(jobs=[shop.order, shop.pack]):
            run = await shop.order.options(idempotency_key="order-7").dispatch("hunter2")

            async def is_suspended() -> bool:
                return bool((await run.run()).state == "scheduled")

            await becomes(is_suspended)
            return str(run.id)

    return asyncio.run(start())


@pytest.mark.slow
def test_logs_prints_redacted_and_escaped_lines(cli: Cli, run_id: str) -> None:
    [line] = cli.json("runs", "logs", run_id[-12:])
    assert (line["attempt"], line["message"]) == (1, f"signing in with {REDACTED}\n\x1b[31m")
    assert f"INFO actorjobs.job: signing in with {REDACTED}\n    \\x1b[31m" in cli("runs", "logs", run_id)[1]
    assert cli("runs", "logs", run_id, "--attempt", "9")[1].startswith("No logs.")


@pytest.mark.slow
def test_show_prints_redacted_steps_and_messages(cli: Cli, run_id: str) -> None:
    assert cli("runs", "send", run_id, "note", '{"amount": 5, "signature": "signed-by-ada"}')[0] == 0
    shown = cli.json("runs", "show", run_id)
    assert [(step["name"], step["state"], step["tries"]) for step in shown["steps"]] == [
        ("charge", "failed", 2),
        ("sign in", "done", 1),
        ("pack", "done", 1),
        ("wait_for(approval)", "pending", None),
    ]
    assert shown["steps"][1]["result"] == {"user": "ada", "url": f"/home/{REDACTED}"}
    [message] = shown["messages"]
    assert message["value"] == {"amount": 5, "signature": REDACTED}
    assert message["sender"] == cli.json("audit", "list")[0]["principal"]
    text = " ".join(cli("runs", "show", run_id)[1].split())
    for expected in (
        "charge failed 2",
        "ConnectionError: declined",
        '"user":"ada"',
        f"note pending {message['sender']}",
    ):
        assert expected in text
    for secret in ("hunter2", "signed-by-ada"):
        assert secret not in text + str(shown)


@pytest.mark.slow
def test_show_redacts_the_secret_of_a_message_from_the_result(cli: Cli, run_id: str) -> None:
    cli("runs", "send", run_id, "approval", '{"amount": 5, "signature": "signed-by-ada"}')
    shop = importlib.import_module("shop")

    async def finish() -> object:
        async with shop.aj.Runtime(jobs=[shop.order, shop.pack]) as runtime:
            return (await runtime.runs.wait(run_id)).result

    assert asyncio.run(finish()) == "signed-by-ada"
    assert cli.json("runs", "show", run_id)["run"]["result"] == REDACTED


@pytest.mark.slow
def test_send_is_idempotent_and_validates_its_arguments(cli: Cli, run_id: str) -> None:
    for _ in range(2):
        assert cli("runs", "send", run_id, "note", '{"amount": 5}', "--key", "one")[0] == 0
    assert len(cli.json("runs", "show", run_id)["messages"]) == 1
    assert cli("runs", "send", run_id, "")[0] == 2
    assert cli("runs", "send", "nonsense", "approval")[0] == 1


@pytest.mark.slow
def test_show_omits_successful_steps_first(cli: Cli, run_id: str) -> None:
    shown = cli.json("runs", "show", run_id, "--limit", "3")
    assert [step["name"] for step in shown["steps"]] == ["charge", "pack", "wait_for(approval)"]
    assert shown["omitted_steps"] == 1
    assert "1 more step not shown" in cli("runs", "show", run_id, "--limit", "3")[1]


@pytest.mark.slow
def test_send_addresses_a_run_by_its_key(cli: Cli, run_id: str) -> None:
    message = ("approval", '{"amount": 5}')
    assert cli("runs", "send", "order-7", *message, "--job", "shop:order")[1] == f"Sent the message to run {run_id}.\n"
    for address in (("order-8",), ("order-7", "--tenant", "acme")):
        assert "has this key yet" in cli("runs", "send", *address, *message, "--job", "shop:order")[1]
    assert "shop:order" in cli("runs", "send", "order-7", *message, "--job", "shop:ordr")[2]
    assert "--tenant requires --job" in cli("runs", "send", run_id, *message, "--tenant", "acme")[2]
    assert "amount" in cli("runs", "send", run_id, "approval", '{"amount": "all"}')[2]
    assert len(cli.json("runs", "show", run_id)["messages"]) == 1


@pytest.mark.slow
def test_cancel_announces_compensation_and_force_cancels_immediately(
    cli: Cli, run_id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", FakeTerminal("n\n"))
    assert "may compensate" in cli("runs", "cancel", "--all")[2]
    assert "--children requires a run ID" in cli("runs", "cancel", "--all", "--children")[2]
    assert "may compensate" in cli("runs", "cancel", run_id)[1]
    shown = cli.json("runs", "show", run_id)
    assert (shown["status"], shown["children"][0]["state"]) == ("canceling", "scheduled")
    assert cli.json("runs", "cancel", run_id, "--force", "--children")["state"] == "canceled"
    assert cli.json("runs", "count")["canceled"] == 2


@pytest.mark.slow
def test_purge_keeps_half_finished_runs_without_the_flag(cli: Cli, run_id: str) -> None:
    status, _, errors = cli("queues", "purge", "orders", "--yes")
    assert (status, "has 1 half-finished durable run." in errors) == (0, True)
    assert "another run still needs" in errors
    assert [run["parent"] for run in cli.json("runs", "list")["runs"]] == [run_id, None]
    assert cli.json("queues", "purge", "orders", "--yes", "--include-half-finished")["done"] == 2


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "remaining"), [("n", 2), ("y", 0)])
@pytest.mark.usefixtures("run_id")
def test_purge_asks_about_half_finished_runs(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, answer: str, remaining: int
) -> None:
    monkeypatch.setattr("sys.stdin", FakeTerminal(f"{answer}\ny\n"))
    assert "Include the 1 half-finished durable run?" in cli("queues", "purge", "orders")[2]
    assert cli.json("runs", "count")["scheduled"] == remaining
