"""Tests for `actorjobs privacy`."""

from __future__ import annotations

import asyncio
import json

import pytest

import actorjobs as aj
from tests.cli.conftest import Cli

WHERE = ("--where", "payload.email=ada@example.com")


@pytest.mark.slow
def test_finds_and_exports_a_data_subject_and_erases_only_with_yes(cli: Cli) -> None:
    for email in ("ada@example.com", "nada@example.com"):
        assert cli("dispatch", "mail:welcome", json.dumps({"email": email}))[0] == 0
    status, output, errors = cli("privacy", "erase", *WHERE)
    assert (status, "Would erase: run 1" in output, "Excluded" in output, "--yes" in errors) == (0, True, True, True)
    assert cli.json("privacy", "find", *WHERE)["counts"] == {"run": 1}
    [line] = cli("privacy", "export", *WHERE)[1].splitlines()
    assert json.loads(line)["run"]["payload"] == {"email": "ada@example.com"}
    assert cli.json("privacy", "erase", *WHERE, "--yes")["is_erased"]
    assert "Found: nothing" in cli("privacy", "find", *WHERE)[1]
    assert len(cli.json("runs", "list")["runs"]) == 1
    assert cli("privacy", "erase", "--where", "payload.email=", "--yes")[0] == 2


@aj.job("orders:approve")
async def approve(ctx: aj.DurableContext) -> None: ...


@pytest.mark.slow
def test_tenant_export_and_purge_cover_messages_without_a_run(cli: Cli) -> None:
    async def send() -> None:
        async with aj.Runtime(jobs=[approve]).client() as runtime:
            for tenant in ("acme", "globex"):
                with aj.tenant(tenant):
                    await runtime.runs.send(approve.key("order-7"), "approval", f"by {tenant}")

    def export(tenant: str) -> list[tuple[str, str]]:
        records = map(json.loads, cli("tenants", "export", tenant)[1].splitlines())
        return [(record["run_key"], record["message"]["value"]) for record in records]

    asyncio.run(send())
    assert "1 undelivered message" in cli("tenants", "purge", "acme", "--dry-run")[2]
    assert export("acme") == [("order-7", "by acme")]
    assert cli("tenants", "purge", "acme", "--yes")[0] == 0
    assert (export("acme"), export("globex")) == ([], [("order-7", "by globex")])
