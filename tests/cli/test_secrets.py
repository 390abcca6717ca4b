"""Tests that no command or log reveals a payload secret, wherever a handler copies it."""

from __future__ import annotations

import asyncio
import json
import textwrap

import pytest

import actorjobs as aj
from tests.cli.conftest import Cli, Shell
from tests.support.planted_secrets import LIMIT_NAME, Planted, build_runtime, find_leaks, plant

SECRETS = {"pin": "canary-one", "card": "canary-two", "api_key": "canary-three", "number": 77665544}
APP = """
    from typing import Annotated
    from pydantic import BaseModel, Field, PlainSerializer, SecretStr
    import actorjobs as aj

    class Payment(BaseModel):
        order: int
        pin: Annotated[str, Field(repr=False)]
        card: Annotated[SecretStr, PlainSerializer(lambda secret: secret.get_secret_value())]
        api_key: str
        number: Annotated[int, Field(repr=False)]

    @aj.job("shop:pay", retry=aj.Retry(attempts=1))
    async def pay(payment: Payment, ctx: aj.JobContext) -> dict[str, object]:
        used = f"{payment.pin}, {payment.card.get_secret_value()}, {payment.api_key} and {payment.number}"
        await ctx.progress(0.5, f"paid with {used}")
        await ctx.checkpoint(used=used, number=payment.number)
        if payment.order < 0:
            raise ValueError(f"declined: {used}")
        return {"receipt": used, "sum": payment.number}

    runtime = aj.Runtime(jobs=[pay])
"""


@pytest.mark.long
@pytest.mark.parametrize("is_known", [True, False], ids=["known", "unknown"])
def test_secrets_never_appear_in_output(
    shell: Shell, cli: Cli, monkeypatch: pytest.MonkeyPatch, is_known: bool
) -> None:
    (shell.directory / "bank.py").write_text(textwrap.dedent(APP), encoding="utf-8")
    monkeypatch.setenv("ACTORJOBS_APP", "bank:runtime")
    ids = [cli.json("dispatch", "shop:pay", json.dumps({"order": n, **SECRETS}))["id"] for n in (7, -7)]
    worker = shell("worker", "--burst", ACTORJOBS_APP="bank:runtime")
    if not is_known:
        monkeypatch.delenv("ACTORJOBS_APP")
    group = cli.json("errors", "list")[0]["id"]
    outputs = [worker.stdout, worker.stderr]
    for command in (
        ("runs", "list"),
        *(("runs", subcommand, run_id) for subcommand in ("show", "explain") for run_id in ids),
        ("errors", "list"),
        ("errors", "show", group),
        ("runs", "tail", "--since", "1h", "--limit", "6"),
        ("runs", "retry", ids[1]),
        ("runs", "reschedule", ids[1], "--at", "5m"),
        ("runs", "cancel", ids[1]),
    ):
        for options in ((), ("--json",)) if command[1] in ("list", "show", "explain", "tail") else (("--json",),):
            status, output, errors = cli(*command, *options)
            assert status == 0, errors
            outputs.append(output + errors)
    text = "\n".join(outputs)
    assert "ValueError: declined: ••••••" in worker.stderr
    assert [secret for secret in map(str, SECRETS.values()) if secret in text] == []
    payload = cli.json("runs", "show", ids[0])["run"]["payload"]
    assert (payload["order"] == 7) if is_known else ("secret fields are unknown" in payload)


@pytest.mark.slow
def test_errors_and_reasons_are_redacted_for_display(cli: Cli) -> None:
    @aj.job("shop:connect")
    async def connect(password: str, user: str) -> None:
        raise aj.Fail("rejected token=canary")

    async def fail_and_cancel() -> str:
        password = "canary" * 50
        async with aj.Runtime(jobs=[connect]) as runtime:
            await runtime.runs.wait((await connect.dispatch(password, "ann")).id, 60)
            handle = await connect.options(delay=60).dispatch(password, "ann")
            return (await runtime.runs.cancel(handle.id, reason=f"leaked {password}")).id

    run_id = asyncio.run(fail_and_cancel())
    commands = [
        ("errors", "list"),
        ("errors", "show", cli.json("errors", "list")[0]["id"]),
        ("runs", "tail", "--since", "1h", "--state", "canceled", "--limit", "1"),
        ("runs", "show", run_id),
        ("runs", "explain", run_id),
    ]
    assert [command for command in commands if "canary" in str(cli.json(*command))] == []


@pytest.mark.slow
@pytest.mark.parametrize("is_known", [True, False], ids=["known", "unknown"])
def test_no_read_command_shows_a_planted_secret(
    shell: Shell, cli: Cli, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_known: bool
) -> None:
    async def run_worker() -> Planted:
        async with build_runtime() as runtime:
            return await plant(runtime)

    planted = asyncio.run(run_worker())
    # The application's own handlers receive the lines of `ctx.log` as they are.
    records = [record for record in caplog.records if record.name != "actorjobs.job"]
    outputs = [("log", caplog.handler.format(record)) for record in records]
    source = "from tests.support.planted_secrets import build_runtime\nruntime = build_runtime()"
    (shell.directory / "shop.py").write_text(source, encoding="utf-8")
    if not is_known:
        monkeypatch.delenv("ACTORJOBS_APP")
    groups = ("runs", "errors", "queues", "limits", "tenants", "workers", "schedules", "batches", "audit")
    paused = [limit["key"] for limit in cli.json("limits", "list") if limit["key"].startswith(f"{LIMIT_NAME}=")]
    assert len(set(paused)) == 2
    for command in (
        *((group, "list") for group in groups),
        *(("runs", subcommand, run_id) for subcommand in ("show", "explain", "logs") for run_id in planted.runs),
        ("errors", "show", cli.json("errors", "list")[0]["id"]),
        ("batches", "show", planted.batch),
        ("runs", "tail", "--since", "1h", "--limit", "6"),
        ("doctor",),
        ("limits", "set", paused[0], "--concurrency", "2"),
        ("limits", "resume", paused[0]),
        ("limits", "pause", paused[0]),
    ):
        for options in ((), ("--json",)):
            status, output, errors = cli(*command, *options)
            assert status == 0 or command == ("doctor",), errors
            outputs.append((" ".join((*command, *options)), output + errors))
    assert find_leaks(outputs) == []
    assert cli.json("limits", "clear", paused[0])[0]["key"] == paused[0]
