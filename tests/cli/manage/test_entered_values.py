"""A number that is entered on the command line keeps its digits."""

from __future__ import annotations

from pathlib import Path

import pytest

from actorjobs._codec.redaction import REDACTED
from tests.cli.conftest import Cli

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("refunds")]

AMOUNT = "1.123456789012345678"
APP = """
from decimal import Decimal

import actorjobs as aj

@aj.job("refund", messages={"limit": Decimal, "login": dict[str, str]})
async def refund(ctx: aj.DurableContext, amount: Decimal, note: str = "") -> None: ...

runtime = aj.Runtime(store="sqlite:///actorjobs.db", jobs=[refund])
"""


@pytest.fixture
def refunds(cli: Cli, empty_store: None) -> None:
    Path("shop.py").write_text(APP, encoding="utf-8")


def test_dispatch_keeps_digits(cli: Cli) -> None:
    Path("refunds.jsonl").write_text('{"amount": 19.90}\n', encoding="utf-8")
    cli.json("dispatch", "refund", "--file", "refunds.jsonl")
    cli.json("dispatch", "refund", f'{{"amount": {AMOUNT}}}')
    listed = cli("runs", "list", "--json")[1]
    assert '"19.90"' in listed
    assert f'"{AMOUNT}"' in listed


def test_send_keeps_digits(cli: Cli) -> None:
    run_id = cli.json("dispatch", "refund", '{"amount": 1}')["id"]
    assert cli("runs", "send", run_id, "limit", AMOUNT)[0] == 0
    assert cli.json("runs", "show", run_id)["messages"][0]["value"] == AMOUNT


def test_replay_keeps_digits_and_refuses_a_mask(cli: Cli) -> None:
    run_id = cli.json("dispatch", "refund", '{"amount": 1, "note": "https://u:Pw12345@old"}')["id"]
    cli.json("runs", "cancel", run_id)
    assert (
        "masked secret" in cli("runs", "replay", run_id, "--payload", '{"amount": 1, "note": "https://u:***@new"}')[2]
    )
    _, output, errors = cli("runs", "replay", run_id, "--payload", '{"amount": 19.90}', "--json")
    assert '"19.90"' in output
    assert errors.count("keeps its ctx.idempotency_key") == 1


def test_replay_accepts_text_that_masks_nothing(cli: Cli) -> None:
    run_id = cli.json("dispatch", "refund", '{"amount": 1}')["id"]
    cli.json("runs", "cancel", run_id)
    note = f"card {REDACTED} 4242"
    replay = cli.json("runs", "replay", run_id, "--payload", f'{{"amount": 1, "note": "{note}"}}')
    assert replay["payload"]["note"] == note


def test_replay_restores_a_value_that_a_message_made_secret(cli: Cli) -> None:
    run_id = cli.json("dispatch", "refund", '{"amount": 1, "note": "Pw12345"}')["id"]
    assert cli("runs", "send", run_id, "login", '{"password": "Pw12345"}')[0] == 0
    cli.json("runs", "cancel", run_id)
    replay = cli.json("runs", "replay", run_id, "--payload", f'{{"amount": 2, "note": "{REDACTED}"}}')
    assert replay["payload"]["note"] == "Pw12345"
