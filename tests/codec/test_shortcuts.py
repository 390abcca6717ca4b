"""The shortcuts in the codec's checks make the same decisions as the plain algorithms."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from itertools import product
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from actorjobs._codec import redaction
from actorjobs._codec.json_text import TypeCodec
from actorjobs._codec.redaction import Redactor, is_secret_name
from actorjobs._codec.round_trip import find_change, is_exact_copy


class Model(BaseModel, extra="allow"):
    first: Any = None
    second: Any = None
    _private: Any = None

    def __eq__(self, other: object) -> bool:
        return True  # Like a record that compares only its ID.


class Subclass(Model): ...


@dataclass
class Record:
    first: Any = field(compare=False)
    second: Any = field(compare=False)


class Array:
    def __eq__(self, other: object) -> bool:
        raise ValueError("The truth value of an array is ambiguous.")


def with_private(first: Any, second: Any) -> Model:
    model = Model(first=first)
    model._private = second
    return model


REPEATED_HOUR = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
TIMES = [REPEATED_HOUR, REPEATED_HOUR.replace(fold=1), REPEATED_HOUR.astimezone(UTC)]
LEAVES = [None, True, 1, 1.0, "1", b"1", float("nan"), Decimal(1), Decimal("sNaN"), {1}, Array(), *TIMES]
CONTAINERS = [
    lambda first, second: [first, second],
    lambda first, second: [first, second, None],
    lambda first, second: (first, second),
    lambda first, second: {"1": first, "2": second},
    lambda first, second: {"2": first, "1": second},
    lambda first, second: {1: first, 2: second},
    lambda first, second: Model(first=first, second=second),
    lambda first, second: Model(first=first, extra=second),
    lambda first, second: Subclass(first=first, second=second),
    with_private,
    Record,
]


@st.composite
def similar_values(draw: st.DrawFn, depth: int = 3) -> tuple[Any, Any]:
    """Draw two values that differ in few places, so that one difference doesn't hide another."""
    is_leaf = depth == 0 or draw(st.integers(0, 3)) == 0
    choices = st.sampled_from(LEAVES if is_leaf else CONTAINERS)
    sent = draw(choices)
    received = draw(choices) if draw(st.integers(0, 5)) == 5 else sent
    if is_leaf:
        return sent, deepcopy(received)
    first = draw(similar_values(depth - 1))
    second = draw(similar_values(depth - 1))
    return sent(first[0], second[0]), received(first[1], second[1])


@settings(max_examples=400)
@given(similar_values())
@example((with_private(1, Array()), with_private(1, None)))
@example((Model(first=Array()), Model(first=None)))
@example((OrderedDict(key=Record(1, 1)), OrderedDict(key=Record(1, 2))))
def test_exact_copy_never_hides_a_change(values: tuple[Any, Any]) -> None:
    if is_exact_copy(*values):
        assert find_change(*values, allow_untyped=False) is None
        assert find_change(*values, allow_untyped=True) is None


def test_exact_copy_never_hides_a_change_of_container() -> None:
    values = [build(Record(1, 2), None) for build in CONTAINERS]
    for sent, received in product(values, repeat=2):
        if is_exact_copy(sent, received):
            assert find_change(sent, received, allow_untyped=False) is None


def test_codec_does_not_search_an_exact_copy() -> None:
    with patch("actorjobs._codec.json_text.find_change", wraps=find_change) as search:
        TypeCodec(Model, what="payload").encode_text(Model(first={"source": "web"}))
    search.assert_not_called()


@pytest.mark.parametrize("build", CONTAINERS)
def test_ordinary_value_needs_no_search(build: Any) -> None:
    # The copy's zone comes from the cache of `ZoneInfo`, which the cron tests clear.
    moment = REPEATED_HOUR.replace(tzinfo=ZoneInfo("Europe/Berlin"))
    value = build([Model(first=Decimal(1)), Record("a", moment)], {"source": "web"})
    assert is_exact_copy(value, deepcopy(value))


NAMES = st.sampled_from(["id", "note", "card", "password", "max_tokens", "otp", "hotpot", "x" * 70, "secret" * 12])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text("abc"),
    lambda values: st.lists(values, max_size=3) | st.dictionaries(NAMES, values, max_size=3),
    max_leaves=12,
)


def walk_leaves(value: Any, names: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    if isinstance(value, dict):
        for name, item in value.items():
            yield from walk_leaves(item, (*names, name))
    elif isinstance(value, list):
        for item in value:
            yield from walk_leaves(item, names)
    else:
        yield names, value


@settings(max_examples=200)
@given(st.dictionaries(NAMES, JSON, max_size=3), st.frozensets(NAMES | st.just(""), max_size=2))
def test_secrets_are_the_values_below_marked_and_secret_names(value: Any, marked: frozenset[str]) -> None:
    expected: set[str] = set()
    for names, leaf in walk_leaves(value, ("",)):
        is_marked = type(leaf) in (str, int) and not marked.isdisjoint(names)
        is_named = type(leaf) is str and any(map(redaction._SECRET_NAME.search, names))
        if is_marked or is_named:
            expected.add(str(leaf))
    for _ in range(2):  # The second search finds the names in the cache.
        assert Redactor(marked, value).secrets == expected


def test_keys_that_are_data_cannot_fill_the_memory() -> None:
    for number in range(5000):
        assert not is_secret_name(str(number))
    assert not is_secret_name("x" * 1000)
    assert len(redaction._plain_names) < 5000
    assert "x" * 1000 not in redaction._plain_names
