"""Tests for inferring the types of steps and messages from a handler's source code."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin.diagnostics.step_types import StepTypes, has_user_value
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._model.durable import StepKind, StepRecord, StepState
from actorjobs._model.encoded import Encoded


def count() -> int: ...
def describe() -> str: ...
def make_work() -> Any: ...


def helper(ctx: aj.DurableContext, describe: Any = None) -> None:
    ctx.step_sync("shadowed", describe)
    ctx.step_sync("in helper", count)
    helper(ctx)


@aj.job("types:undeclared")
async def undeclared(ctx: aj.DurableContext, item: int) -> None:
    helper(ctx)
    await ctx.step("either", count, describe)
    await ctx.step("either", describe)
    await ctx.step(f"item {item}", count)
    await ctx.step("item [0]", describe)
    await ctx.step(f"{item}", count)
    await ctx.compensate("a/b", describe)
    await ctx.step("lambda", lambda: item)
    await ctx.step("computed", count)
    await ctx.step("computed", make_work())
    await ctx.now("time")
    await ctx.wait_for("typed", list[int])
    await ctx.wait_for("by keyword", kind=int, timeout=1)
    await ctx.wait_for("untyped", None)
    await ctx.wait_any("first", ("pair", str), "bare")


@aj.job("types:declared", messages={"a[0]": int, "overridden": int})
async def declared(ctx: aj.DurableContext) -> None:
    await ctx.wait_for("a[0]")
    await ctx.wait_for("overridden", str)


def make_record(name: str = "name", **fields: Any) -> StepRecord:
    return StepRecord(**{"name": name, "kind": StepKind.STEP, "state": StepState.DONE, **fields})


def test_step_type_is_the_return_type_of_its_function() -> None:
    expected = {"in helper": [int], "either": [int, str], "time": [datetime], "lambda": [Any], "computed": []}
    expected |= {"item 7": [int], "scope/item 7": [int], "item [0]": [str], "x/y/a/b": [str], "unknown": []}
    expected |= {"shadowed": []}
    types = StepTypes(get_definition(undeclared))
    assert {name: [codec.annotation for codec in types.find_codecs(make_record(name))] for name in expected} == expected


@pytest.mark.parametrize(
    ("job", "expected"),
    [
        (undeclared, {"typed": list[int], "by keyword": int, "untyped": Any, "pair": str, "bare": Any}),
        (declared, {"a[0]": int, "overridden": str}),
    ],
)
def test_message_type_comes_from_the_wait_or_the_declaration(job: Any, expected: dict[str, Any]) -> None:
    types = StepTypes(get_definition(job))
    for source, kind in expected.items():
        [codec] = types.find_codecs(make_record(kind=StepKind.WAIT, source=source))
        assert codec.annotation == kind


def test_record_is_incompatible_only_if_no_type_decodes_it() -> None:
    types = StepTypes(get_definition(undeclared))
    assert types.find_incompatibility(make_record("either"), Encoded('"text"')) is None
    assert types.find_incompatibility(make_record("unknown"), Encoded("[]")) is None
    assert types.find_incompatibility(make_record("either"), Encoded("[]")).startswith("either: ")


def test_only_results_and_received_messages_are_user_values() -> None:
    message = {"kind": StepKind.WAIT, "source": "approval"}
    for fields in ({}, {"kind": StepKind.COMPENSATION}, message):
        assert has_user_value(make_record(**fields))
        assert not has_user_value(make_record(**fields, state=StepState.FAILED))
    for fields in ({"kind": StepKind.WAIT}, message | {"other_run": "run"}, message | {"kind": StepKind.SLEEP}):
        assert not has_user_value(make_record(**fields))
