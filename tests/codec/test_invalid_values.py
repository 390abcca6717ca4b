"""Whether a value can be stored does not depend on the valid values next to it."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, StrEnum
from math import inf, nan
from typing import Annotated, Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AnyUrl, BaseModel, Field, PlainSerializer, PlainValidator, SecretStr, create_model

from actorjobs._codec import TypeCodec, decode, encode, invalid_values
from actorjobs._codec.size_limits import MAX_DEPTH
from actorjobs.errors import PayloadInvalid

Status = Enum("Status", {"PAID": "paid", "PAIR": (1, 2), "UNLIMITED": inf})
Key = StrEnum("Key", "first")


@dataclass
class Record:
    item: Any


class Model(BaseModel):
    item: Any


class Vector:
    def __init__(self, numbers: list[float]) -> None:
        self.numbers = numbers


SerializedVector = Annotated[
    Vector,
    PlainValidator(lambda value: value if isinstance(value, Vector) else Vector(value)),
    PlainSerializer(lambda vector: vector.numbers),
]
NEIGHBORS = ["text", None, [None, Status.PAID], [None, Record(1)], [None, 1.5], [[]] * 40, "\\u0000", "*" * 10]
CONTAINERS: list[Callable[[Any], Any]] = [lambda item: [item], lambda item: {"key": item}, lambda item: (item,), Record]


def can_store(write: Callable[[Any], object], value: object) -> bool:
    try:
        write(value)
    except PayloadInvalid:
        return False
    return True


def build(annotation: Any, item: object, neighbor: object) -> BaseModel:
    return create_model("Pair", item=(annotation, item), neighbor=(Any, ...))(item=item, neighbor=neighbor)


@pytest.mark.parametrize(
    ("annotation", "item", "expected"),
    [
        (Decimal, Decimal("9.90"), True),
        (set[int], {1}, True),
        (dict[int, bytes], {1: b"a"}, True),
        (deque[float], deque([1.5]), True),
        (SerializedVector, Vector([1.5]), True),
        (Annotated[int, PlainSerializer(str)], 2**70, True),
        (Annotated[float, PlainSerializer(str)], inf, True),
        (Annotated[float, Field(exclude=True)], inf, True),
        (float, nan, False),
        (Any, Status.UNLIMITED, False),
        (Any, {1: nan}, False),
        (deque[float], deque([nan]), False),
        (SerializedVector, Vector([nan]), False),
        (Annotated[list[Any], PlainSerializer(lambda items: items[::-1])], [nan, 1.0], False),
        (Annotated[dict[str, Any], PlainSerializer(lambda items: {"new": items["old"]})], {"old": nan}, False),
        (Annotated[list[list[float]], PlainSerializer(lambda rows: rows[::-1])], [[nan], [1.0]], False),
        (Annotated[dict[int, float], PlainSerializer(lambda row: dict(sorted(row.items())))], {2: nan, 1: 1}, False),
        (Annotated[dict[str, Any], PlainSerializer(lambda row: {"a": row})], {"a": 1, "b": nan}, False),
        (Annotated[dict[str, Any], PlainSerializer(lambda row: {"a": "v1", "body": row})], {"a": nan}, False),
        (re.Pattern, re.compile("[**********]"), True),
        (str, "\0", False),
    ],
)
def test_neighbors_do_not_change_the_decision(annotation: Any, item: object, expected: bool) -> None:
    model = build(annotation, item, None)
    typed = TypeCodec(type(model), what="result", allow_untyped=True)
    untyped = TypeCodec(Any, what="result", allow_untyped=True)
    for neighbor in NEIGHBORS:
        value = model.model_copy(update={"neighbor": neighbor})
        assert [can_store(write, value) for write in (encode, typed.encode, untyped.encode)] == [expected] * 3


@pytest.mark.parametrize("neighbor", ["text", None])
@pytest.mark.parametrize(("annotation", "item"), [(SecretStr, "made-up"), (Iterable[float], [nan])])
def test_value_that_a_model_would_replace_is_rejected(annotation: Any, item: object, neighbor: object) -> None:
    with pytest.raises(PayloadInvalid, match=r"meta\.item is (a secret|of type)"):
        encode(build(annotation, item, neighbor), what="meta")


def test_model_can_be_stored_under_an_enum_key() -> None:
    assert decode(encode({Key.first: Model(item=Decimal(1))})) == {"first": {"item": "1"}}


def test_iterator_is_not_stored_empty_when_an_enum_key_needs_a_second_pass() -> None:
    with pytest.raises(PayloadInvalid, match=r"payload\[0\]\.item is of type"):
        encode([build(Iterable[int], [1], "text"), {Key.first: 1}])


LEAVES = [
    *((leaf, True) for leaf in (None, 1.5, "null", "\\u0000", Status.PAID)),
    *((leaf, False) for leaf in (nan, -inf, "\0", "\ud800", 2**64, Status.UNLIMITED)),
]


@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(LEAVES), max_size=3),
    st.lists(st.sampled_from([*CONTAINERS, lambda item: Model(item=item)]), max_size=3),
    st.sampled_from([0, MAX_DEPTH - 3, MAX_DEPTH - 2, MAX_DEPTH - 1]),
)
def test_value_is_valid_if_its_leaves_and_depth_are(leaves: list[Any], containers: list[Any], padding: int) -> None:
    value: Any = [leaf for leaf, _ in leaves]
    for wrap in containers + CONTAINERS[:1] * padding:
        value = wrap(value)
    depth = 1 + len(containers) + padding
    assert can_store(encode, value) == (depth <= MAX_DEPTH and all(is_valid for _, is_valid in leaves))


@pytest.mark.parametrize("item", [Status.PAID, Key.first, Record(None), Record(Status.PAID), AnyUrl("https://a.test")])
def test_ordinary_model_needs_no_search(item: object) -> None:
    model = build(type(item), item, None)
    with patch.object(invalid_values, "_children", wraps=invalid_values._children) as search:
        encode(model)
        TypeCodec(type(model), what="result", allow_untyped=True).encode(model)
    search.assert_not_called()
