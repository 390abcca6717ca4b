"""A typed key that is meant for an omitted field is refused, instead of being discarded."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cli.conftest import Cli

pytestmark = [pytest.mark.slow_variants, pytest.mark.usefixtures("app")]

APP = """
from dataclasses import dataclass

from pydantic import BaseModel, ConfigDict, Field, model_validator

import actorjobs as aj

@dataclass
class Line:
    unit_price: int = 0

class Order(BaseModel):
    quantity: int = 1
    note: str = Field("", alias="comment")
    lines: list[Line] = []
    address2: str = ""

class Open(Order):
    model_config = ConfigDict(extra="allow", populate_by_name=True)

class Lowered(Order):
    @model_validator(mode="before")
    @classmethod
    def lower(cls, value):
        return {key.lower(): item for key, item in value.items()}

@aj.job("order")
async def order(payload: Order) -> None: ...

@aj.job("open")
async def open_order(payload: Open) -> None: ...

@aj.job("lowered")
async def lowered(payload: Lowered) -> None: ...

runtime = aj.Runtime(store="sqlite:///actorjobs.db", jobs=[order, open_order, lowered])
"""


@pytest.fixture
def app(cli: Cli, empty_store: None) -> None:
    Path("shop.py").write_text(APP, encoding="utf-8")


@pytest.mark.parametrize(
    ("payload", "field"),
    [
        ({"Quantity": 12}, "quantity"),
        ({"quantiy": 12}, "quantity"),
        ({"lnies": []}, "lines"),
        ({"note": "fragile"}, "comment"),
        ({"lines": [{"unit_price": 1}, {"Unit Price": 2}]}, "unit_price"),
    ],
)
def test_key_for_an_omitted_field_is_refused(cli: Cli, payload, field) -> None:
    Path("rows.jsonl").write_text("{}\n" + json.dumps(payload), encoding="utf-8")
    for arguments in ([json.dumps(payload)], ["--file", "rows.jsonl"]):
        status, _, errors = cli("dispatch", "order", *arguments)
        assert status == 2
        assert f"would be discarded. Did you mean {field!r}?" in errors
    assert not any(cli.json("runs", "count").values())


@pytest.mark.parametrize(
    ("job", "payload", "quantity"),
    [
        ("order", {"warehouse": 12, "address1": "High Street"}, 1),
        ("order", {"quantity": 2, "Quantity": 12}, 2),
        ("open", {"Quantity": 12, "note": "fragile"}, 1),
        ("lowered", {"Quantity": 12}, 12),
    ],
)
def test_other_keys_follow_the_model(cli: Cli, job, payload, quantity) -> None:
    run_id = cli.json("dispatch", job, json.dumps(payload))["id"]
    assert cli.json("runs", "show", run_id)["run"]["payload"]["quantity"] == quantity


@pytest.mark.slow
def test_edited_replay_has_the_same_rule(cli: Cli) -> None:
    run_id = cli.json("dispatch", "order", "{}")["id"]
    cli.json("runs", "cancel", run_id)
    assert "Did you mean 'quantity'?" in cli("runs", "replay", run_id, "--payload", '{"Quantity": 12}')[2]
    assert cli.json("runs", "replay", run_id, "--payload", '{"note": "fragile"}')["payload"]["note"] == "fragile"


@pytest.mark.parametrize("text", ["quantity,comment\n12,\n3,x\n", '"comment"\n"a"', '{\n  "quantity": 1\n}'])
def test_file_that_is_not_json_lines_gets_one_message(cli: Cli, text) -> None:
    Path("rows.csv").write_text(text, encoding="utf-8")
    status, output, errors = cli("dispatch", "order", "--file", "rows.csv")
    assert (status, output) == (2, "")
    assert "to be JSON Lines" in errors
    assert "Line 1" not in errors
