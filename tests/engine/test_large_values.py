"""Large payloads and results are checked with few passes, and no check loses its effect."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from datetime import date
from typing import Annotated, Any

import orjson
import pytest
from pydantic import BaseModel, PlainSerializer

import actorjobs as aj
from actorjobs._codec import LIMITS, MAX_DEPTH, TypeCodec, invalid_values
from tests.conftest import MakeRuntime
from tests.store.conformance.support import EVERYTHING
from tests.support.waiting import becomes


def make_rows() -> list[dict[str, Any]]:
    return [{"id": number, "price": 1.5, "note": None, "title": "x" * 150} for number in range(250)]


def nested(depth: int) -> Any:
    return [nested(depth - 1)] if depth else 1


@aj.job("large:echo")
async def echo(rows: list[dict[str, Any]]) -> Any:
    return rows


async def test_number_of_passes_from_dispatch_to_settlement(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = make_rows()
    passes = Counter[str]()

    def count(owner: object, name: str, is_pass: Callable[[Any, Any], bool]) -> None:
        original = getattr(owner, name)

        def counted(value: Any, *args: Any, **kwargs: Any) -> Any:
            result = original(value, *args, **kwargs)
            passes[name] += is_pass(value, result)
            return result

        monkeypatch.setattr(owner, name, counted)

    count(orjson, "dumps", lambda _, raw: len(raw) > 40_000)
    count(orjson, "loads", lambda raw, _: len(raw) > 40_000)
    count(invalid_values, "_are_trivially_valid", lambda values, _: len(values) == len(rows))
    async with make_runtime(echo) as runtime:
        run = await echo.dispatch(rows)
        await becomes(lambda: has_succeeded(runtime))
        # The payload is checked when it is bound and when it is stored, and the result once.
        assert +passes == {"dumps": 3, "loads": 1, "_are_trivially_valid": 3}
        assert await run.result() == rows


async def has_succeeded(runtime: aj.Runtime) -> bool:
    return (await runtime.store.runs.count_by_state(EVERYTHING)).get(aj.RunState.SUCCEEDED) == 1


def set_note(note: Any) -> Any:
    """Create a dispatch middleware that changes a nested value in place."""

    async def middleware(envelope: aj.Envelope, call_next: Any) -> Any:
        envelope.payload["rows"][-1]["note"] = note
        return await call_next(envelope)

    return middleware


async def test_payload_is_stored_as_middleware_changed_it(make_runtime: MakeRuntime) -> None:
    async def drop_rows(envelope: aj.Envelope, call_next: Any) -> Any:
        return await call_next(envelope.model_copy(update={"payload": {"rows": envelope.payload["rows"][1:]}}))

    rows = make_rows()
    for middleware in ([set_note("changed")], [drop_rows, set_note("changed")]):
        async with make_runtime(echo, dispatch_middleware=middleware).client() as runtime:
            run = await runtime.runs.get((await echo.dispatch(rows)).id)
        assert run.payload == {"rows": [*rows[len(middleware) - 1 : -1], rows[-1] | {"note": "changed"}]}
    assert rows == make_rows()


INVALID = [
    pytest.param(math.nan, "NaN", id="NaN"),
    pytest.param("\0", "NUL", id="NUL"),
    pytest.param("\ud800", "surrogate", id="surrogate"),
    pytest.param(2**64, "64 bits", id="integer"),
    pytest.param(nested(MAX_DEPTH), "nested more than", id="depth"),
    pytest.param("x" * LIMITS.payload, "at most", id="size"),
]


@pytest.mark.parametrize(("note", "message"), INVALID)
async def test_invalid_value_is_rejected_at_every_stage(make_runtime: MakeRuntime, note: Any, message: str) -> None:
    rows = [*make_rows(), {"note": note}]
    with pytest.raises(aj.PayloadInvalid, match=message):
        echo.envelope(rows)
    with pytest.raises(aj.errors.ResultInvalid, match=message):
        echo._definition.encode_result(rows)
    async with make_runtime(echo, dispatch_middleware=[set_note(note)]).client():
        with pytest.raises(aj.PayloadInvalid, match=message):
            await echo.dispatch(make_rows())


def test_depth_limit_of_a_result_is_exact() -> None:
    assert echo._definition.encode_result(nested(MAX_DEPTH)).value
    with pytest.raises(aj.errors.ResultInvalid, match="nested more than"):
        echo._definition.encode_result(nested(MAX_DEPTH + 1))


def test_untyped_value_that_would_change_is_rejected() -> None:
    with pytest.raises(aj.PayloadInvalid, match="would arrive as str"):
        TypeCodec(Any, what="payload").encode_text([*make_rows(), date(2026, 1, 1)])


@pytest.mark.parametrize(("output", "message"), [([math.nan], "NaN"), (nested(MAX_DEPTH), "nested more than")])
def test_output_of_a_custom_serializer_is_checked(output: Any, message: str) -> None:
    returns = list[float] if message == "NaN" else Any
    generic: Any = list
    codec = TypeCodec(generic[Annotated[Any, PlainSerializer(lambda _: output, returns)]], what="payload")
    with pytest.raises(aj.PayloadInvalid, match=message):
        codec.encode([1])


def test_nan_in_a_model_is_rejected() -> None:
    class Price(BaseModel):
        amount: float | None

    with pytest.raises(aj.PayloadInvalid, match=r"payload\[1\].amount is NaN"):
        TypeCodec(list[Price], what="payload").encode([Price(amount=None), Price(amount=math.nan)])
