"""Tests for encoding and parsing JSON, and for the paths in error messages."""

from __future__ import annotations

import dataclasses
import enum
import json
import math
import sys
import uuid
from collections import UserDict
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from asyncpg.pgproto import pgproto
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, RootModel, computed_field

from actorjobs import _codec as codec
from actorjobs._codec import LIMITS, MAX_DEPTH, MAX_SIZE, TypeCodec
from actorjobs._codec.size_limits import SizeLimits
from actorjobs._model.encoded import EncodedPayload
from actorjobs.errors import InvalidOption, PayloadInvalid, ResultInvalid

SECRET = "s3cr3t-hunter2"


def nested(depth: int) -> Any:
    value: Any = 1
    for level in range(depth):
        value = [value] if level % 2 else {"a": value}
    return value


def assert_not_chained(error: Exception) -> None:
    """Assert that no exception is chained, because it would leak the input to logs."""
    assert error.__cause__ is None
    assert error.__context__ is None or error.__suppress_context__


def error_message(value: Any, **options: Any) -> str:
    with pytest.raises(PayloadInvalid) as raised:
        codec.encode(value, **options)
    assert_not_chained(raised.value)
    return str(raised.value)


# --- encode ----------------------------------------------------------------------------------------------------------

json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00")),
    lambda inner: (
        st.lists(inner)
        | st.dictionaries(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00")), inner)
    ),
)


@pytest.mark.slow
@given(json_values)
def test_every_json_value_round_trips(value: Any) -> None:
    text = codec.encode(value)
    assert codec.decode(text) == value
    assert codec.parse(text) == value


@pytest.mark.parametrize(
    "text",
    ["__proto__", "\ufffe", "\uffff", "😀", "\u202e", "<script>", "\\u0000", 'a"]}[{', "\x1b[31m", "\x7f", "null"],
)
def test_unusual_text_round_trips_unchanged(text: str) -> None:
    value = {text: [text, None]}
    assert codec.decode(codec.encode(value)) == value
    assert codec.parse(json.dumps(value)) == value


class Color(enum.Enum):
    RED = "red"
    NAN = math.nan


@dataclasses.dataclass
class Point:
    x: float
    y: Any = None


class Model(BaseModel):
    when: datetime | None = None
    price: float = 0


def test_common_types_are_encoded_in_their_standard_form() -> None:
    value = {
        "at": datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC),
        "on": date(2030, 1, 2),
        "id": uuid.UUID(int=1),
        "color": Color.RED,
        "point": Point(1, (2, 3)),
        "model": Model(price=1),
    }
    assert codec.decode(codec.encode(value)) == {
        "at": "2030-01-02T03:04:05+00:00",
        "on": "2030-01-02",
        "id": "00000000-0000-0000-0000-000000000001",
        "color": "red",
        "point": {"x": 1, "y": [2, 3]},
        "model": {"when": None, "price": 1.0},
    }


circular: list[Any] = []
circular.append(circular)


@pytest.mark.parametrize(
    ("value", "path", "reason"),
    [
        (math.nan, "payload", "NaN or infinite"),
        ({"items": [{}, {"price": math.nan}]}, "payload.items[1].price", "NaN or infinite"),
        ({"a": None, "b": [math.inf]}, "payload.b[0]", "NaN or infinite"),
        ([Point(-math.inf)], "payload[0].x", "NaN or infinite"),
        ({"c": Color.NAN}, "payload.c", "NaN or infinite"),
        ({"m": Model(price=math.nan)}, "payload.m.price", "NaN or infinite"),
        ({"n": 2**64}, "payload.n", "does not fit in 64 bits"),
        ({"n": -(2**63) - 1}, "payload.n", "does not fit in 64 bits"),
        ({"n": 10**5000}, "payload.n", "does not fit in 64 bits"),
        ({"t": "a\x00b"}, "payload.t", "NUL character"),
        ({"o": {"k\x00": 1}}, "payload.o", "has a key that contains a NUL"),
        (["\ud800"], "payload[0]", "lone surrogate"),
        ({"\udfff": 1}, "payload", "has a key that contains a lone surrogate"),
        ({"a": {1: 2}}, "payload.a", "has a key of type int"),
        ({"a": {None: 2}}, "payload.a", "has a key of type NoneType"),
        ({"a": {(1, 2): 2}}, "payload.a", "has a key of type tuple"),
        ({"a b": {"ключ": {"x" * 50: {1}}}}, None, "is of type set, which cannot"),
        ({"a": b"x"}, "payload.a", "is of type bytes, which cannot"),
        ({"a": {1, 2}}, "payload.a", "is of type set, which cannot"),
        ({"a": Decimal("1.1")}, "payload.a", "is of type Decimal, which cannot"),
        ({"a": timedelta(1)}, "payload.a", "is of type timedelta, which cannot"),
        ({"a": 1j}, "payload.a", "is of type complex, which cannot"),
        ({"a": object()}, "payload.a", "is of type object, which cannot"),
        ({"a": (n for n in [1])}, "payload.a", "is of type generator, which cannot"),
        ({"a": sys.stdout}, "payload.a", "cannot be serialized as JSON"),
        ({"a": len}, "payload.a", "cannot be serialized as JSON"),
        (circular, "payload" + "[0]" * MAX_DEPTH, "more than 32 levels"),
    ],
)
def test_unserializable_value_is_rejected_with_its_path(value: Any, path: str | None, reason: str) -> None:
    message = error_message(value)
    assert reason in message
    if path is not None:
        assert message.startswith(path + " "), message


def test_path_with_unusual_keys_stays_on_one_short_line() -> None:
    message = error_message({"a b": {"ключ\n": {"x" * 500: {1}}}})
    path = r"payload['a b']['\u043a\u043b\u044e\u0447\n']['" + "x" * 40 + "...']"
    assert message.startswith(path + " is of type set, which cannot")


def test_encode_errors_never_include_the_value() -> None:
    for value in ({"a": {SECRET}}, {"a": SECRET + "\x00"}, {"a": (SECRET, math.nan)}, [SECRET * 1000] * 1000):
        assert SECRET not in error_message(value)


def test_depth_is_limited_to_32_levels() -> None:
    assert codec.decode(codec.encode(nested(32))) == nested(32)
    assert "more than 32 levels" in error_message(nested(33))
    assert "more than 32 levels" in error_message(nested(1_000))


def test_depth_is_not_confused_by_brackets_in_strings_and_many_siblings() -> None:
    value = [{"a": ["[" * 100, "{" * 100]}] * 100
    assert codec.decode(codec.encode(value)) == value


def test_size_is_limited_in_bytes() -> None:
    max_length = MAX_SIZE - 2
    assert len(codec.encode("x" * max_length)) == MAX_SIZE
    assert error_message("x" * (max_length + 1)) == (
        "Expected payload to be at most 4,194,304 bytes as JSON, got 4,194,305. "
        "A job's max_size= cannot exceed 4 MiB. Store the data elsewhere and pass a reference to it."
    )
    assert "bytes" in error_message("é" * (max_length // 2 + 1))
    assert "at most 10 bytes" in error_message("0123456789", limit=10)


def test_default_size_limits() -> None:
    kib = 1024
    assert SizeLimits() == LIMITS
    assert (LIMITS.payload, LIMITS.result, LIMITS.checkpoint) == (256 * kib, 256 * kib, 256 * kib)
    assert (LIMITS.meta, LIMITS.constructor_args, LIMITS.progress_message) == (16 * kib, 16 * kib, kib)
    assert (LIMITS.error_message, LIMITS.error_stack) == (8 * kib, 32 * kib)


def test_caller_chooses_the_error_class_and_value_name() -> None:
    with pytest.raises(InvalidOption, match=r"^meta\.a contains a NUL"):
        codec.encode({"a": "\x00"}, what="meta", error=InvalidOption)
    with pytest.raises(ResultInvalid, match=r"^result\.a is of type object, which cannot"):
        codec.encode({"a": object()}, what="result", error=ResultInvalid)
    with pytest.raises(ResultInvalid, match="Expected result to be at most"):
        codec.encode("x" * MAX_SIZE, what="result", error=ResultInvalid)


class Hostile(UserDict[str, Any]):
    def items(self) -> Any:
        raise RuntimeError(SECRET)


circular_model = RootModel[Any](None)
circular_model.root = circular_model


@pytest.mark.parametrize(("value", "error_name"), [(Hostile(a=1), "RuntimeError"), (circular_model, "RecursionError")])
def test_rejects_value_that_raises_when_read(value: Any, error_name: str) -> None:
    assert error_message(value) == f"payload raised {error_name} when it was read."


@pytest.mark.slow
def test_encoding_many_nulls_takes_linear_time() -> None:
    """Any `null` may hide a NaN. A quadratic search for it would take hours here."""
    codec.encode([{"id": n, "x": None, "y": [1.5, "a"]} for n in range(200_000)], limit=10**9)


# --- parse -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "", " ", "nul", "{", "[1,", '{"a": 1', '"abc', "{} {}", "[1] x", "[1,]", '{"a":1,}', "{'a': 1}", "{a: 1}",
        "\ufeff{}", b"\xef\xbb\xbf{}", "{}".encode("utf-16"), "+1", "01", "1.", ".5", "0x10", "1e", "--1", "\uff11",
        "NaN", "Infinity", "-Infinity", '{"a": NaN}', "1e400", "-1e400", "[1e999]", '"\\x41"', '"\t"', '"\n"',
        "// c\n1", "/* c */ 1", "[" * 100_000, '{"a":' * 100_000, b'"\xff"', b'"\xc0\xaf"', b'"\xed\xa0\x80"',
        '"\\ud800"', '"\\udc00\\ud800"', '{"\\ud800": 1}', "\ud800", '"\ud800"', b"\x00", "\x00", "[\x00]",
    ],
)  # fmt: skip
def test_parse_rejects_invalid_json(text: str | bytes) -> None:
    with pytest.raises(PayloadInvalid):
        codec.parse(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"a": 1, "b": {"c": 1, "c": 2}}', "payload contains an object with the duplicate key 'c'."),
        ('{"a": 1, "\\u0061": 2}', "payload contains an object with the duplicate key 'a'."),
        ('"a\\u0000b"', "payload contains a NUL character, which databases reject."),
        ('{"a": [{"\\u0000": 1}]}', "payload.a[0] has a key that contains a NUL character, which databases reject."),
        ("18446744073709551616", "payload contains an integer that does not fit in 64 bits. Use a string instead."),
        ("[-9223372036854775809]", "payload contains an integer that does not fit in 64 bits. Use a string instead."),
        ("1" * 300, "payload contains an integer that does not fit in 64 bits. Use a string instead."),
        (json.dumps(nested(33)), "more than 32 levels"),
        (json.dumps(nested(500)), "more than 32 levels"),
        ('{"a":\n  x}', "Invalid JSON in payload: unexpected character"),
        ('{"a":\n  x}', "at line 2, column 3"),
        ('"' + "x" * MAX_SIZE + '"', "payload to be at most 4,194,304 bytes as JSON, got 4,194,306."),
        ("[" * 10**7, "payload to be at most 4,194,304 bytes as JSON, got 10,000,000."),
    ],
)
def test_parse_rejects_ambiguous_or_oversized_json(text: str, message: str) -> None:
    with pytest.raises(PayloadInvalid) as raised:
        codec.parse(text)
    assert message in str(raised.value)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("18446744073709551615", 2**64 - 1),
        ("-9223372036854775808", -(2**63)),
        ("9007199254740993", 2**53 + 1),
        ("1.5e3", 1500.0),
        ("1e-400", 0.0),
        (" [1, 2]\r\n\t", [1, 2]),
        ('"\\ud83d\\ude00"', "😀"),
        ('"\\ufffe"', "\ufffe"),
        ('"\\\\u0000"', "\\u0000"),
        (b'{"\xc3\xa9": "\xe2\x82\xac"}', {"é": "€"}),
        ("null", None),
        ("true", True),
        ('{"__proto__": {"$ref": "py/object"}}', {"__proto__": {"$ref": "py/object"}}),
    ],
)
def test_strict_json_is_read_exactly(text: str | bytes, value: Any) -> None:
    assert codec.parse(text) == value
    assert type(codec.parse(text)) is type(value)


@pytest.mark.slow_variants
@pytest.mark.parametrize("digits", [5_000, 20_000_000])
def test_huge_number_is_rejected_quickly(digits: int) -> None:
    """Converting the digits to an integer would take hours."""
    with pytest.raises(PayloadInvalid):
        codec.parse("9" * digits, limit=10**9)


def test_parse_errors_never_include_the_input() -> None:
    for text in (f'{{"a": {SECRET}}}', f'["{SECRET}", "{SECRET}\\u0000"]', f'"{SECRET}', f'{{"a":"{SECRET}","a":1}}'):
        with pytest.raises(PayloadInvalid) as raised:
            codec.parse(text)
        assert SECRET not in str(raised.value)
        assert_not_chained(raised.value)


@pytest.mark.slow
@given(st.binary(max_size=60) | st.text(max_size=60) | json_values.map(json.dumps))
def test_parse_returns_a_value_or_raises_payload_invalid(text: str | bytes) -> None:
    try:
        value = codec.parse(text)
    except PayloadInvalid:
        return
    assert codec.decode(codec.encode(value)) == value


@given(st.text(st.sampled_from('[]{}",:\\u0019.-eEnultrfas \n'), max_size=40))
def test_parse_handles_almost_valid_json(text: str) -> None:
    try:
        value = codec.parse(text)
    except PayloadInvalid:
        return
    assert json.loads(text) == value


def test_decode_rejects_invalid_json() -> None:
    with pytest.raises(PayloadInvalid, match="Cannot decode stored JSON"):
        codec.decode(f"{{{SECRET}")


class OrderID(uuid.UUID):
    def __str__(self) -> str:
        return f"order-{self.hex}"


@pytest.mark.parametrize("kind", [OrderID, pgproto.UUID])
def test_uuid_subclass_is_encoded_like_a_uuid(kind: type[uuid.UUID]) -> None:
    text = "8c4823a4-5729-44b1-b693-15aa6b72f573"
    assert codec.encode({"ids": [kind(text), None]}) == f'{{"ids":["{text}",null]}}'


def test_batch_is_encoded_like_its_values() -> None:
    class Price(BaseModel):
        cents: int

        @computed_field
        def dollars(self) -> float:
            return self.cents / 100

    assert TypeCodec(Price, what="payload").encode_many([Price(cents=1)]) == [EncodedPayload('{"cents":1}')]


def test_schema_error_without_a_message_is_named() -> None:
    class Broken:
        @classmethod
        def __get_pydantic_core_schema__(cls, *_: object) -> None:
            raise LookupError

    with pytest.raises(InvalidOption, match="LookupError"):
        TypeCodec(Broken, what="payload")
