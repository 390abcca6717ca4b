"""A payload form delivers what was entered, and changes only what was touched."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AwareDatetime, BaseModel, ConfigDict, Field, NaiveDatetime, create_model

from actorjobs._admin.operators.entries import EntryInvalid, Problem
from actorjobs._codec import TypeCodec
from actorjobs._codec.redaction import REDACTED, Redactor
from actorjobs.errors import InvalidOption, PayloadInvalid
from actorjobs.web._app import _load_templates
from actorjobs.web._forms.fields import InvalidFields
from actorjobs.web._pages.payload_form import PayloadForm
from actorjobs.web._render.form_state import PageForms
from tests.web.form_reader import FormReader

TEMPLATES = _load_templates()


class Color(Enum):
    RED = "red"
    SPACED = " two  words "


class Line(BaseModel):
    price: Decimal = Decimal(0)
    due: datetime | None = None


class Strict(BaseModel):
    model_config = ConfigDict(strict=True)
    count: int


def open_form(annotation: Any, stored: Any = None) -> PayloadForm:
    shown = Redactor(frozenset(), stored).content(stored)
    type_codec = TypeCodec(annotation, what="payload")
    return PayloadForm(type_codec, frozenset(), ZoneInfo("Europe/Berlin"), shown=shown, original=stored)


def read_inputs(form: PayloadForm) -> dict[str, list[str]]:
    forms = PageForms()
    ui = TEMPLATES.get_template("macros.html").make_module({"forms": forms})
    macros: Any = TEMPLATES.get_template("payload_form.html").make_module({"forms": forms, "ui": ui})
    return {name: [text] for name, text in FormReader(str(macros.fields(form))).inputs.items()}


def enter(annotation: Any, text: str, stored: Any = None) -> Any:
    form = open_form(create_model("Payload", x=(annotation, ...)), stored and {"x": stored})
    return form.read({"field.x": [text]})["x"]


TEXTS = st.text(' \r\n\t"<&\\aé1', max_size=6)
DECIMALS = st.decimals(-1000, 1000, places=20)
TYPES: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (str, TEXTS),
    (str | None, st.none() | TEXTS),
    (int, st.integers(-(2**63), 2**63)),
    (float | None, st.none() | st.floats(allow_nan=False, allow_infinity=False)),
    (bool, st.booleans()),
    (Decimal, DECIMALS),
    (Color | None, st.sampled_from([None, *Color])),
    (UUID, st.uuids()),
    (date, st.dates()),
    (datetime, st.datetimes(timezones=st.just(UTC))),
    (NaiveDatetime, st.datetimes()),
    (int | str, st.integers(0, 9) | TEXTS),
    (list[Line], st.lists(st.builds(Line, price=DECIMALS), max_size=2)),
    (dict[str, float], st.dictionaries(TEXTS, st.floats(0, 1), max_size=2)),
]


@pytest.mark.slow
@settings(derandomize=True, database=None, deadline=None, max_examples=30)
@given(st.lists(st.sampled_from(TYPES), min_size=1, max_size=5), st.data())
def test_form_changes_only_the_edited_field(
    types: list[tuple[Any, st.SearchStrategy[Any]]], data: st.DataObject
) -> None:
    fields: dict[str, Any] = {f"f{index}": (kind, ...) for index, (kind, _) in enumerate(types)}
    model = create_model("Payload", __config__=ConfigDict(extra="allow"), **fields)

    def draw_payload() -> dict[str, Any]:
        values = {name: data.draw(strategy) for name, (_, strategy) in zip(fields, types, strict=True)}
        extras = {"other\nfield": data.draw(st.none() | TEXTS), "api_key": "hunter2"}
        return model(**values, **extras).model_dump(mode="json")

    stored = draw_payload()
    form = open_form(model, stored)
    untouched = read_inputs(form)
    assert json.dumps(form.read(untouched)) == json.dumps(stored)

    name = data.draw(st.sampled_from(list(fields)))
    other = draw_payload()
    typed = read_inputs(open_form(model, other))[f"field.{name}"]
    edited = form.read(untouched | {f"field.{name}": typed})
    assert edited | {name: None} == stored | {name: None}
    is_typable = other[name] != "" and "\r" not in f"{other[name]}{stored[name]}"
    if is_typable and typed != untouched[f"field.{name}"]:
        assert edited[name] == other[name]


@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (Decimal, " 19.90 ", "19.90"),
        (str, "482913", "482913"),
        (int | str, "abc", "abc"),
        (int | None, "", None),
        (int | float, "3.141592653589793238", 3.141592653589793),
        (str, f"card {REDACTED} 4242", f"card {REDACTED} 4242"),
        (Strict, '{"count": 1}', {"count": 1}),
        (list[Line], '[{"price": 1.123456789012345678}]', [{"price": "1.123456789012345678"}]),
        (dict[str, int], '{"any": 1}', {"any": 1}),
        (datetime, "2027-01-07", "2027-01-07T00:00:00+01:00"),
        (AwareDatetime, "2027-07-07 09:30", "2027-07-07T09:30:00+02:00"),
        (datetime, "2027-01-07T09:30Z", "2027-01-07T09:30Z"),
        (NaiveDatetime, "2027-01-07 09:30", "2027-01-07 09:30"),
        (Line, '{"due": "2027-01-07 09:30"}', {"due": "2027-01-07T09:30:00+01:00"}),
    ],
)
def test_text_is_read_as_its_type(annotation: Any, text: str, expected: Any) -> None:
    assert enter(annotation, text) == expected


@pytest.mark.parametrize(
    ("annotation", "text", "message"),
    [
        (float, "2,5", "valid number"),
        (float, "nan", "finite"),
        (Decimal, "abc", "valid decimal"),
        (datetime, "20270228", "got a number"),
        (Line, '{"due": 20270228}', "got a number"),
        (datetime, "2027-03-28 02:30", "skips or repeats"),
        (datetime, "2027-10-31 02:30", "skips or repeats"),
        (list[Line], '[{"prise": 1}]', "Did you mean 'price'"),
        (Decimal | float, "1.123456789012345678", "would be rounded"),
        (list[int], "[9007199254740993.0]", "would be rounded"),
    ],
)
def test_misleading_text_is_refused(annotation: Any, text: str, message: str) -> None:
    with pytest.raises(PayloadInvalid, match=message):
        enter(annotation, text)


def test_strict_model_and_bare_string_accept_digits() -> None:
    assert open_form(Strict).read({"field.count": ["5"]}) == {"count": 5}
    assert open_form(str).read({"payload": ["482913"]}) == "482913"


def test_untouched_part_of_a_nested_value_keeps_its_naive_time() -> None:
    stored = {"price": "1", "due": "2027-01-07T09:30:00"}
    assert enter(Line, json.dumps(stored | {"price": "2"}), stored) == stored | {"price": "2"}


def test_each_error_is_beside_its_field() -> None:
    class Payload(BaseModel):
        plan: Literal["free", "pro"]
        seats: int
        lines: list[Line]
        note: str = Field("", max_length=9)

    form = open_form(Payload, {"plan": "legacy", "seats": 1, "lines": []})
    submitted = read_inputs(form) | {"field.seats": ["abc"], "field.lines": ['[{"prise": 1}]']}
    with pytest.raises(InvalidFields) as caught, form.attribute_errors():
        form.read(submitted)
    assert [(field.text, caught.value.errors.get(field.name)) for field in form.list_fields(submitted)] == [
        ('"legacy"', "Input should be 'free' or 'pro'"),
        ("abc", "Input should be a valid integer, unable to parse string as an integer"),
        ('[{"prise": 1}]', "[0].prise: There is no such field. Did you mean 'price'?"),
        ("", None),
    ]


@pytest.mark.parametrize("error", [EntryInvalid(Problem(("price",), "Bad hunter2")), InvalidOption("Bad hunter2")])
def test_errors_are_redacted(error: Exception) -> None:
    form = open_form(Line)
    with pytest.raises(InvalidFields) as caught, form.attribute_errors(lambda text: text.replace("hunter2", REDACTED)):
        raise error
    assert list(caught.value.errors.values()) == [f"Bad {REDACTED}"]
    assert str(caught.value).endswith(f"Bad {REDACTED}")


def test_input_of_a_removed_field_is_refused() -> None:
    with pytest.raises(PayloadInvalid, match="fields have changed"):
        open_form(Line).read({"field.cost": ["1"]})


@pytest.mark.parametrize(
    ("stored_urls", "edited_urls", "expected_keys"),
    [
        ("ab", "b", "1"),
        ("ab", "ba", "10"),
        ("ab", "ac", None),
        ("a", "c", None),
        ("ab", "bc", None),
        ("ab", "cb", None),
        ("ab", "abc", None),
        ("aa", "a", None),
        ("aa", "ac", None),
    ],
)
def test_secret_stays_with_its_item(stored_urls: str, edited_urls: str, expected_keys: str | None) -> None:
    stored = [{"url": url, "api_key": f"key-{index}"} for index, url in enumerate(stored_urls)]
    text = json.dumps([{"url": url, "api_key": REDACTED} for url in edited_urls])
    if expected_keys is None:
        with pytest.raises(EntryInvalid, match="masked secret"):
            enter(list[dict[str, str]], text, stored)
    else:
        expected = [{"url": url, "api_key": f"key-{key}"} for url, key in zip(edited_urls, expected_keys, strict=True)]
        assert enter(list[dict[str, str]], text, stored) == expected


@pytest.mark.parametrize("changes", [{"retries": 5}, {"is_active": False}, {"url": "b", "api_key": "key-of-b"}])
def test_item_is_editable_if_its_secret_is_certain(changes: dict[str, Any]) -> None:
    item = {"url": "a", "api_key": "key-of-a", "retries": 1, "is_active": True}
    text = json.dumps([item | {"api_key": REDACTED} | changes])
    assert enter(list[dict[str, Any]], text, [item]) == [item | changes]


def test_nested_text_identifies_an_item() -> None:
    text = json.dumps([{"target": {"hosts": ["b"]}, "api_key": REDACTED}])
    with pytest.raises(EntryInvalid, match="masked secret"):
        enter(list[dict[str, Any]], text, [{"target": {"hosts": ["a"]}, "api_key": "key-of-a"}])


@pytest.mark.parametrize("stored", ["postgres://ann:hunter2@old/db", "https://old/?token=hunter2"])
def test_partly_masked_text_cannot_be_edited(stored: str) -> None:
    [shown] = read_inputs(open_form(str, stored))["payload"]
    with pytest.raises(EntryInvalid, match="masked secret"):
        enter(str, shown.replace("old", "new"), stored)
    assert enter(str, stored.replace("old", "new"), stored) == stored.replace("old", "new")


def test_text_that_resembles_a_mask_is_editable_beside_a_secret() -> None:
    stored = {"card": f"card {REDACTED} 4242", "password": "hunter2"}
    edited = {"card": f"card {REDACTED} 1111", "password": REDACTED}
    assert enter(dict[str, str], json.dumps(edited), stored) == edited | {"password": "hunter2"}
    with pytest.raises(EntryInvalid, match="masked secret"):
        enter(dict[str, str], json.dumps(edited | {"card": REDACTED}), stored)


@pytest.mark.parametrize("line_break", ["\n", "\r\n", "\r"])
def test_edited_text_keeps_its_line_breaks(line_break: str) -> None:
    assert enter(str, "a\r\nb\r\nc", f"a{line_break}b") == line_break.join("abc")
