"""The shortcuts in the codec's checks make the same decisions as the plain algorithms."""

from __future__ import annotations

import json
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
from pydantic import BaseModel, RootModel

from actorjobs._codec import assigned_secrets, redaction, secret_names, url_credentials
from actorjobs._codec.fields_set import record_unset, restore_unset
from actorjobs._codec.json_text import TypeCodec, encode, parse
from actorjobs._codec.redaction import Redactor
from actorjobs._codec.round_trip import find_change, is_exact_copy
from actorjobs._codec.secret_names import is_secret_name
from actorjobs._codec.size_limits import MAX_DEPTH
from actorjobs._model.unset_fields import UnsetFields
from actorjobs.errors import PayloadInvalid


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
@example({"note": [{"id": "a"}, {"card": "b"}]}, frozenset({"card"}))
@example({"note": [{"id": "a"}, {"id": {"password": "b"}}]}, frozenset())
def test_secrets_are_the_values_below_marked_and_secret_names(value: Any, marked: frozenset[str]) -> None:
    expected: set[str] = set()
    for names, leaf in walk_leaves(value, ("",)):
        is_marked = type(leaf) in (str, int) and not marked.isdisjoint(names)
        is_named = type(leaf) is str and any(map(secret_names._SECRET_NAME.search, names))
        if is_marked or is_named:
            expected.add(str(leaf))
    for _ in range(2):  # The second search finds the names in the cache.
        assert Redactor(marked, value).secrets == expected


def test_keys_that_are_data_cannot_fill_the_memory() -> None:
    for number in range(5000):
        assert not is_secret_name(str(number))
    assert not is_secret_name("x" * 1000)
    assert len(secret_names.plain_names) < 5000
    assert "x" * 1000 not in secret_names.plain_names


WORDS = ["PassWord", "pwd", "API_KEY", "to\u212aen", "\u017fecret", "ap\u0131key", "sig", "a://b", "é", "id"]
FRAGMENTS = st.tuples(*map(st.sampled_from, (["", " ", "?", "&"], WORDS, ["=", ": ", ":", ""], ["x", "x@h", "'x'"])))


@settings(max_examples=80)
@given(st.lists(FRAGMENTS.map("".join), max_size=2).map("".join))
@example("\u017fecret=x")
@example("a://b:x@h")
@example("?sig=x")
def test_redaction_skips_only_patterns_that_cannot_match(text: str) -> None:
    expected = url_credentials._PASSWORD.sub(r"\1***@", text)
    expected = url_credentials._QUERY_PARAMETER.sub(rf"\1{redaction.REDACTED}", expected)
    expected = assigned_secrets.redact_likely_secrets(expected)
    expected = assigned_secrets._ASSIGNED.sub(rf"\1{redaction.REDACTED}", expected)
    assert Redactor(frozenset()).text(text) == expected


KEYS = ['"a"', '"a "', '" a"', '"\\u0061"', '""', '" "']
INTEGERS = [0, 2**64 - 1, 2**64, -(2**63), -(2**63) - 1, 10**20]
TOKENS = [*map(str, INTEGERS), "-0", "1.0", "1e+20", "0.1", "null", '"a b"', '"\\\\ "', '"\\", \\"a\\": 1"']


@settings(max_examples=80)
@given(st.lists(st.tuples(st.sampled_from(KEYS), st.sampled_from(TOKENS)), max_size=3), st.sampled_from(["", " \n"]))
@example([('"a"', "0"), ('"a"', "0")], "")
@example([('"a"', "0"), ('"a "', "1.0")], " ")
@example([('"a"', str(2**64))], "")
def test_parse_rejects_exactly_duplicate_keys_and_large_integers(members: list[tuple[str, str]], space: str) -> None:
    text = "[{" + ",".join(f"{space}{key}:{space}{token}" for key, token in members) + "}]"
    [expected] = json.loads(text)
    is_exact = all(-(2**63) <= item < 2**64 for item in expected.values() if type(item) is int)
    if is_exact and len(expected) == len(members):
        assert repr(parse(text)) == repr([expected])
    else:
        with pytest.raises(PayloadInvalid):
            parse(text)


class Node(BaseModel):
    label: str = ""
    items: list[Node] = []
    by_name: dict[str, Node] = {}
    data: Any = None


NODES = st.recursive(
    st.builds(Node) | st.builds(Node, label=st.just(""), data=st.sampled_from([None, {"b": {}, "a": [{"c": 1}]}])),
    lambda nodes: (
        st.builds(Node, items=st.lists(nodes, max_size=2))
        | st.builds(Node, by_name=st.dictionaries(st.sampled_from("ba"), nodes), items=st.lists(nodes, max_size=1))
    ),
    max_leaves=4,
)


def list_unset(node: Node, path: tuple[str | int, ...] = ()) -> dict[tuple[str | int, ...], set[str]]:
    unset = {path: Node.model_fields.keys() - node.model_fields_set}
    for index, item in enumerate(node.items):
        unset |= list_unset(item, (*path, "items", index))
    for name, item in node.by_name.items():
        unset |= list_unset(item, (*path, "by_name", name))
    return unset


@settings(max_examples=40)
@given(NODES)
def test_one_walk_records_and_restores_the_same_fields_as_paths(node: Node) -> None:
    text = encode(node)
    written = json.loads(text)
    bitmap = record_unset(node, written, text)
    assert bitmap is not None
    assert bitmap == UnsetFields.from_names(list_unset(node), written, text)
    received = Node.model_validate_json(text)
    assert record_unset(received, written, text, raw=node) == bitmap
    assert record_unset(received, written, text, edited=bitmap) == bitmap
    restore_unset(received, bitmap, written)
    assert list_unset(received) == list_unset(node)


class Line(BaseModel):
    note: str = ""


def test_root_models_in_a_list_keep_the_set_fields_of_their_roots() -> None:
    lines = [RootModel[Line](Line()), RootModel[Line](Line(note=""))]
    text = encode(lines)
    written = json.loads(text)
    assert record_unset(lines, written, text) == UnsetFields.from_names({(0,): {"note"}}, written, text)


def test_flat_model_counts_toward_the_depth_limit() -> None:
    value: Any = Line()
    for _ in range(MAX_DEPTH - 1):
        value = [value]
    encode(value)
    with pytest.raises(PayloadInvalid, match="nested more than"):
        encode([value])
