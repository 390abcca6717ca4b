"""Tests for the payloads, layout and short IDs of `runs list`."""

from __future__ import annotations

import asyncio
import itertools
import json
import textwrap
import time

import pytest
from sqlalchemy import make_url

import actorjobs as aj
from actorjobs._model.run import shorten_id
from tests.cli.conftest import Cli, Shell
from tests.support.waiting import TIMEOUT_SECONDS

APP = """
    from typing import Annotated
    from pydantic import BaseModel, Field
    import actorjobs as aj

    class Charge(BaseModel):
        customer: str
        invoice: str
        pin: Annotated[str, Field(repr=False)]
        currency: str = "EUR"

    @aj.job("billing:charge", display_fields=["invoice", "pin"])
    async def charge(charge: Charge) -> None: ...

    @aj.job("billing:collect")
    async def collect(ctx: aj.DurableContext) -> None:
        await ctx.step("charge", dispatch_charge)
        await ctx.wait_for("approval", bool)

    async def dispatch_charge() -> None:
        await charge.options(delay=3600, tags=["eu", "vip"]).dispatch(Charge(customer="c", invoice="i", pin="9876"))

    runtime = aj.Runtime(jobs=[charge, collect])
"""
PIN = "hunter2-hunter2"


@pytest.fixture(autouse=True)
def billing_app(shell: Shell, empty_store: None) -> None:
    (shell.directory / "shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")


def dispatch(cli: Cli, invoice: str, tenant: str = "globex") -> str:
    payload = json.dumps({"customer": "cus_42", "invoice": invoice, "pin": PIN})
    return str(cli.json("dispatch", "billing:charge", payload, "--tenant", tenant)["id"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("width", [80, 100, 200])
def test_each_run_fits_on_one_line(cli: Cli, monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    ids = [dispatch(cli, "in_jan"), dispatch(cli, "in_feb" * 20, "acme" * 20)]
    monkeypatch.setenv("COLUMNS", str(width))
    output = cli("runs", "list")[1]
    february, january = (line for line in output.splitlines() if "in_" in line)
    assert january.split()[:4] == [shorten_id(ids[0]), "billing:charge", "invoice", "in_jan"]
    assert "queued" in february
    assert ("globex" in january) == (width >= 100)
    assert ("Widen the terminal to see: tenant" in output) == (width < 100)
    assert max(map(len, output.splitlines())) <= width
    assert [run["id"] for run in cli.json("runs", "list")["runs"]] == ids[::-1]


def test_id_is_never_truncated(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    run_id = dispatch(cli, "in_jan")
    monkeypatch.setenv("COLUMNS", "20")
    assert shorten_id(run_id) in cli("runs", "list")[1].split()


def test_empty_list_names_the_store(cli: Cli) -> None:
    assert cli("runs", "list")[1] == f"No runs found in {cli.json('db', 'current')['store']}.\n"


def test_empty_list_hides_passwords(cli: Cli, postgres_url: str) -> None:
    url = make_url(postgres_url).update_query_dict({"sslpassword": "secret-canary"})
    url = url.set(password=url.password or "secret-canary")
    output = cli("runs", "list", "--job", "unused", "--store", url.render_as_string(hide_password=False))[1]
    assert output.startswith(f"No runs found in {url.drivername}://{url.username}:***@")
    assert "secret-canary" not in output


def test_payloads_are_redacted_and_escaped(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    dispatch(cli, f"in_jan {PIN} \x1b[31m")
    output = cli("runs", "list")[1]
    assert "invoice in_jan ••••••" in output
    assert [text for text in (PIN, "cus_42", "\x1b") if text in output] == []
    monkeypatch.delenv("ACTORJOBS_APP")  # The secret fields are now unknown.
    assert "in_jan" not in cli("runs", "list")[1]


def test_hidden_payloads_are_explained(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    dispatch(cli, "in_jan")
    assert "--app" not in cli("runs", "list")[1]
    monkeypatch.delenv("ACTORJOBS_APP")
    assert "--app" in cli("runs", "list")[1]


def test_show_omits_the_record_of_unset_fields(cli: Cli) -> None:
    run_id = dispatch(cli, "in_jan")
    assert cli.json("runs", "show", run_id)["run"]["unset_fields"]
    assert "unset_fields" not in cli("runs", "show", run_id)[1]


@pytest.mark.slow
def test_commands_accept_the_listed_id(shell: Shell, cli: Cli) -> None:
    cli("dispatch", "billing:collect", "{}")
    [short_id] = (line.split()[0] for line in cli("runs", "list")[1].splitlines() if "billing" in line)
    assert len(short_id) == 23
    assert shell("worker", "--burst").returncode == 0
    [child] = cli.json("runs", "list", "--parent", short_id)["runs"]
    assert cli.json("runs", "cancel", "--parent", short_id, "--dry-run")["matched"] == 1
    assert cli("runs", "send", short_id, "approval", "true")[0] == 0
    for command in ("show", "logs", "explain", "reschedule --now", "cancel", "retry", "cancel", "replay"):
        status, _, errors = cli("runs", *command.split(), shorten_id(child["id"]))
        assert status == 0, errors
    assert cli("runs", "delete", shorten_id(dispatch(cli, "in_jan")))[0] == 0


@pytest.mark.slow
def test_show_prints_no_python_literals(shell: Shell, cli: Cli) -> None:
    cli("dispatch", "billing:collect", "{}")
    assert shell("worker", "--burst").returncode == 0
    [run] = cli.json("runs", "list", "--tag", "vip")["runs"]
    output = cli("runs", "show", run["id"])[1]
    assert " eu, vip " in output
    assert '"customer":"c"' in output


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["show", "cancel", "list --parent", "cancel --yes --parent"])
def test_ambiguous_id_is_rejected(cli: Cli, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    now = time.time_ns()
    numbers = itertools.count(1)
    with monkeypatch.context() as patch:
        patch.setattr("actorjobs._support.platform.time_ns", lambda: now)
        patch.setattr("actorjobs._model.run._random_bits", lambda _: next(numbers))
        ids = [dispatch(cli, "in_jan"), dispatch(cli, "in_feb", "acme")]
    status, _, errors = cli("runs", *command.split(), shorten_id(ids[0]))
    assert status == 2
    assert all(run_id in errors for run_id in ids)


def test_configured_application_is_not_told_to_pass_app(shell: Shell, cli: Cli) -> None:
    dispatch(cli, "in_jan")
    (shell.directory / "other.py").write_text(textwrap.dedent(APP).replace("[charge, collect]", "[collect]"))
    output = cli("runs", "list", "--app", "other:runtime")[1]
    assert "payloads of billing:charge, register" in output
    assert "--app" not in output


@pytest.mark.slow_variants
@pytest.mark.parametrize("width", [80, 120])
def test_lists_of_failures_show_the_error_and_the_id(cli: Cli, monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    @aj.job("integrations.webhooks:deliver_to_the_endpoint_of_a_customer")
    async def deliver(url: str) -> None:
        raise aj.Fail("HTTP 410 from the receiver")

    async def fail() -> tuple[str, str, str]:
        async with aj.Runtime(jobs=[deliver]) as runtime:
            async with runtime.batch("webhooks of the first week of January") as batch:
                run = await batch.dispatch(deliver, "https://example.org/hooks/invoices")
            await runtime.runs.wait(run.id, TIMEOUT_SECONDS)
            [group] = await runtime.errors.list()
            return run.id, batch.id, group.id

    run_id, batch_id, group_id = asyncio.run(fail())
    monkeypatch.setenv("COLUMNS", str(width))
    for command, expected_id, expected_text in (
        ("runs list --state dead_lettered", shorten_id(run_id), "HTTP 410"),
        ("errors list", group_id, "HTTP 410"),
        (f"batches show {batch_id}", run_id, "HTTP 410"),
        ("batches list", batch_id, "webhooks"),
    ):
        [line] = (line for line in cli(*command.split())[1].splitlines() if expected_id in line.split())
        assert expected_text in line
        assert len(line) <= width
