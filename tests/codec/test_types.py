"""Tests for `TypeCodec`: round trips, validation, and keeping input out of errors."""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Annotated, Any, Literal

import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    EmailStr,
    Field,
    PlainSerializer,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic_core import PydanticCustomError

from actorjobs._codec import LIMITS, TypeCodec
from actorjobs.errors import InvalidOption, PayloadInvalid, ResultInvalid

SECRET = "s3cr3t-hunter2"


def make_codec(annotation: Any) -> TypeCodec:
    return TypeCodec(annotation, what="payload")


def round_trip(annotation: Any, value: Any) -> Any:
    codec = make_codec(annotation)
    return codec.validate_json(codec.encode(value)[1])


def error_message(action: Any, error: type[Exception] = PayloadInvalid) -> str:
    with pytest.raises(error) as raised:
        action()
    assert raised.value.__cause__ is None
    assert raised.value.__context__ is None or raised.value.__suppress_context__
    assert SECRET not in str(raised.value)
    return str(raised.value)


class Color(Enum):
    RED = "red"


class Item(BaseModel):
    price: float = 0
    note: str | None = None


class Order(BaseModel):
    at: datetime
    total: Decimal
    color: Color
    tags: frozenset[str]
    pair: tuple[int, str]
    items: list[Item]
    raw: bytes = b""


# --- round trips -----------------------------------------------------------------------------------------------------


def test_model_round_trips() -> None:
    order = Order(
        at=datetime(2030, 1, 1, tzinfo=UTC),
        total=Decimal("1.10"),
        color=Color.RED,
        tags=frozenset({"a", "b"}),
        pair=(1, "x"),
        items=[Item(price=1.5), Item(note="😀")],
        raw="é".encode(),
    )
    assert round_trip(Order, order) == order


class Aliased(BaseModel):
    model_config = ConfigDict(extra="forbid")
    both: int = Field(alias="bothAlias")
    written: int = Field(serialization_alias="writtenAlias")
    read: int = Field(validation_alias="readAlias")
    deep: int = Field(validation_alias=AliasPath("deep", "er"))
    inner: Item | None = Field(default=None, alias="innerAlias")

    @computed_field
    def doubled(self) -> int:
        return 2 * self.both


def test_aliases_and_computed_fields_round_trip() -> None:
    written = Aliased.model_validate({"bothAlias": 1, "written": 2, "readAlias": 3, "deep": {"er": 4}})
    assert round_trip(Aliased, written) == written
    value, _ = make_codec(Aliased).encode(written)
    assert value == {"both": 1, "written": 2, "read": 3, "deep": 4, "inner": None}


class Swapped(BaseModel):
    a: int = Field(alias="b")
    b: int = Field(alias="a")


def test_an_alias_that_is_another_fields_name_swaps_nothing() -> None:
    assert round_trip(Swapped, Swapped(b=1, a=2)) == Swapped(b=1, a=2)


def test_external_json_uses_field_aliases() -> None:
    assert make_codec(Swapped).adopt({"b": 1, "a": 2}) == Swapped(b=1, a=2)
    message = error_message(
        lambda: make_codec(Aliased).adopt({"both": 1, "written": 2, "readAlias": 3, "deep": {"er": 4}})
    )
    assert "payload.bothAlias: Field required" in message
    assert "payload.both: Extra inputs are not permitted" in message


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")
    at: datetime
    count: int


def test_a_strict_model_stays_strict() -> None:
    value = Strict(at=datetime(2030, 1, 1, tzinfo=UTC), count=1)
    assert round_trip(Strict, value) == value
    for count in ("1", True, 1.0):
        external = {"at": "2030-01-01T00:00:00Z", "count": count}
        message = error_message(partial(make_codec(Strict).adopt, external))
        assert message == "payload.count: Input should be a valid integer"


def test_a_lax_model_stays_lax() -> None:
    assert make_codec(Item).adopt({"price": "1.5", "unknown": 1}) == Item(price=1.5)


class Cat(BaseModel):
    kind: Literal["cat"] = Field("cat", alias="kindAlias")


class Dog(BaseModel):
    kind: Literal["dog"] = Field("dog", alias="kindAlias")


Pet = RootModel[Annotated[Cat | Dog, Field(discriminator="kind")]]


def test_discriminated_union_round_trips() -> None:
    assert round_trip(Pet, Pet(Dog())) == Pet(Dog())


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (RootModel[list[int]], RootModel[list[int]]([1, 2])),
        (Item | None, None),
        (dict[int, list[Item]], {1: [Item()]}),
        (set[int], {1, 2}),
        (Decimal, Decimal("0.10")),
        (Any, {"a": [1, None]}),
        (None, None),
    ],
)
def test_other_types_round_trip(annotation: Any, value: Any) -> None:
    assert round_trip(annotation, value) == value


# --- invalid values --------------------------------------------------------------------------------------------------


class Counted(BaseModel):
    count: int
    item: Item | None = None


def test_unvalidated_instance_is_validated_on_encode() -> None:
    message = error_message(lambda: make_codec(Counted).encode(Counted.model_construct(count=SECRET)))
    assert message.startswith("payload.count: Input should be a valid integer")
    changed = Counted(count=1, item=Item())
    changed.item = SECRET  # type: ignore[assignment]
    assert "payload.item: Input should be an object" in error_message(lambda: make_codec(Counted).encode(changed))


class Excluding(BaseModel):
    needed: int = Field(exclude=True)


def test_rejects_model_that_excludes_a_required_field() -> None:
    assert error_message(lambda: make_codec(Excluding).encode(Excluding(needed=1))) == "payload.needed: Field required"


class Loose(BaseModel):
    value: Any = None
    values: dict[str, Any] = {}
    number: float = 0.0
    raw: bytes = b""


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")


circular: list[Any] = []
circular.append(circular)


def deep(levels: int) -> Any:
    value: Any = 1
    for _ in range(levels):
        value = [value]
    return value


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (Loose(number=math.nan), "payload.number is NaN or infinite"),
        (Loose(value=math.inf), "payload.value is NaN or infinite"),
        (Loose(values={"a": [math.nan]}), "payload.values.a[0] is NaN or infinite"),
        (Loose(value="\ud800" + SECRET), "payload.value contains a lone surrogate"),
        (Loose(value=SECRET + "\x00"), "payload.value contains a NUL character"),
        (Loose(values={"\x00": 1}), "payload.values has a key that contains a NUL"),
        (Loose(value=2**70), "payload.value is an integer that does not fit in 64 bits"),
        (Loose(value=circular), "payload.value" + "[0]" * 31 + " is nested more than 32 levels deep"),
        (Loose(value=deep(32)), "is nested more than 32 levels deep"),
        (Loose(value=deep(500)), "is nested more than 32 levels deep"),
        (Loose(value=object()), "payload.value is of type object, which cannot"),
        (Loose(value=[None, {"a": math.nan}]), "payload.value[1].a is NaN or infinite"),
        (Loose(value=(None, {math.nan})), "payload.value[1][0] is NaN or infinite"),
        (RootModel[Any](math.nan), "payload is NaN or infinite"),
        (RootModel[Any](RootModel[Any]([None, math.nan])), "payload[1] is NaN or infinite"),
        (RootModel[list[float]]([1, math.inf]), "payload[1] is NaN or infinite"),
        (Open(extra=math.inf), "payload.extra is NaN or infinite"),
        (Loose(value=sys), "payload.value is of type module, which cannot"),
        (Loose(raw=b"\xff" + SECRET.encode()), "payload.raw is of type bytes, which cannot"),
        (Loose(value=SECRET * 20_000), "Expected payload to be at most 262,144 bytes as JSON, got 280,0"),
    ],
)
def test_unserializable_value_is_rejected_with_its_path(value: BaseModel, message: str) -> None:
    assert message in error_message(lambda: make_codec(type(value)).encode(value))


def test_none_next_to_valid_values_is_accepted() -> None:
    for value in (None, [None, datetime(2030, 1, 1, tzinfo=UTC)], {"a": (1.5, None), "b": Decimal("NaN")}, Color.RED):
        TypeCodec(Loose, what="result", allow_untyped=True).encode(Loose(value=value))


def test_model_may_serialize_nan_as_a_string() -> None:
    class Spelled(BaseModel):
        model_config = ConfigDict(ser_json_inf_nan="strings")
        number: Annotated[float, PlainSerializer(str)] = 0

    assert math.isnan(round_trip(Spelled, Spelled(number=math.nan)).number)


class Raising(BaseModel):
    serializer: str = ""
    validator: str = ""

    @field_serializer("serializer")
    def write(self, value: str) -> str:
        if value:
            raise ZeroDivisionError(value)
        return value

    @field_validator("validator")
    def read(cls, value: str) -> str:
        if value:
            raise LookupError(value)
        return value


def test_validator_and_serializer_exceptions_are_wrapped() -> None:
    wrong = Raising.model_construct(serializer="", validator=SECRET)
    assert error_message(lambda: make_codec(Raising).encode(wrong)) == "A validator for payload raised LookupError."
    text = f'{{"validator": "{SECRET}"}}'
    assert (
        error_message(lambda: make_codec(Raising).validate_json(text)) == "A validator for payload raised LookupError."
    )
    message = error_message(lambda: make_codec(Raising).encode(Raising(serializer=SECRET)))
    assert message.startswith("payload cannot be serialized as JSON")


@pytest.mark.parametrize(
    "text",
    ["", "{", "[]", "null", '"x"', "5", "{}", '{"count": null}', '{"count": "x"}', '{"count": 1, "item": 5}', "\ud800"],
)
def test_rejects_invalid_stored_text(text: str) -> None:
    error_message(lambda: make_codec(Counted).validate_json(text))


def test_at_most_five_validation_errors_are_listed() -> None:
    class Many(BaseModel):
        a: int
        b: int
        c: int
        d: int
        e: int
        f: int
        g: int

    message = error_message(lambda: make_codec(Many).validate_json("{}"))
    assert message.count("Field required") == 5
    assert message.endswith("; and 2 more")


# --- messages --------------------------------------------------------------------------------------------------------


def echo(value: str) -> str:
    raise ValueError(f"{value} is not good")


def echo_part(value: str) -> str:
    raise ValueError(f"nothing called {value[2:10]} is known")


def echo_oddly(value: str) -> str:
    raise PydanticCustomError("my_kind", "cannot use {value}", {"value": value})


class Echoing(BaseModel):
    whole: Annotated[str, AfterValidator(echo)] | None = None
    part: Annotated[str, AfterValidator(echo_part)] | None = None
    custom: Annotated[str, BeforeValidator(echo_oddly)] | None = None
    tagged: Annotated[Cat | Dog, Field(discriminator="kind")] | None = None

    @model_validator(mode="after")
    def check(self) -> Echoing:
        return self


class EchoingModel(BaseModel):
    token: str

    @model_validator(mode="after")
    def check(self) -> EchoingModel:
        raise ValueError(f"rejected: {self.token}")


class EchoingList(BaseModel):
    tokens: list[Any]

    @model_validator(mode="after")
    def check(self) -> EchoingList:
        raise ValueError(f"rejected: {self.tokens[1]}")


@pytest.mark.parametrize(
    ("model", "data", "path"),
    [
        (Echoing, {"whole": SECRET}, "payload.whole: "),
        (Echoing, {"part": SECRET}, "payload.part: "),
        (Echoing, {"custom": SECRET}, "payload.custom: "),
        (Echoing, {"tagged": {"kindAlias": SECRET}}, "payload.tagged: "),
        (EchoingModel, {"token": SECRET}, "payload: "),
        (EchoingList, {"tokens": ["harmless", [SECRET]]}, "payload: "),
    ],
)
def test_validator_message_that_contains_the_input_is_omitted(model: Any, data: Any, path: str) -> None:
    message = error_message(lambda: make_codec(model).adopt(data))
    assert message.startswith(path)
    assert SECRET[2:10] not in message
    assert "message omitted because it contains the value" in message


@pytest.mark.parametrize("secret", ["123456", 123456, 4711, "ab1"])
def test_short_values_and_numbers_are_omitted_too(secret: Any) -> None:
    class Quoting(BaseModel):
        value: Annotated[Any, AfterValidator(lambda value: echo(f"<{value}>"))]

    assert str(secret) not in error_message(lambda: make_codec(Quoting).adopt({"value": secret}))


def test_validator_message_without_the_input_is_kept() -> None:
    class Span(BaseModel):
        start: int
        end: int
        mail: EmailStr = "a@example.org"

        @model_validator(mode="after")
        def check(self) -> Span:
            if self.end < self.start:
                raise ValueError("end comes before start")
            return self

    message = error_message(lambda: make_codec(Span).adopt({"start": 7_000_000, "end": 4}))
    assert message == "payload: Value error, end comes before start"
    message = error_message(lambda: make_codec(Span).adopt({"start": 1, "end": 2, "mail": "not-a-mail"}))
    assert message.startswith("payload.mail: value is not a valid email address")


# --- secrets ---------------------------------------------------------------------------------------------------------


class Inner(BaseModel):
    key: SecretStr


@dataclass
class Account:
    owner: str
    key: SecretStr


class Recursive(BaseModel):
    children: list[Recursive] = []
    token: SecretBytes | None = None


@pytest.mark.parametrize(
    ("annotation", "path"),
    [
        (Inner, "payload.key"),
        (Account, "payload.key"),
        (Secret[int], "payload"),
        (RootModel[list[Inner]], "payload.key"),
        (dict[str, Inner | None], "payload.key"),
        (Recursive, "payload.token"),
    ],
)
def test_rejects_secret_that_would_serialize_as_asterisks(annotation: Any, path: str) -> None:
    message = error_message(lambda: make_codec(annotation), InvalidOption)
    assert message.startswith(f"{path} is a secret, which Pydantic serializes as asterisks")


class Revealing(BaseModel):
    key: SecretStr

    @field_serializer("key")
    def reveal(self, value: SecretStr) -> str:
        return value.get_secret_value()


class RevealingModel(BaseModel):
    key: SecretStr

    @model_serializer
    def reveal(self) -> dict[str, str]:
        return {"key": self.key.get_secret_value()}


class Hiding(BaseModel):
    key: SecretStr

    @field_serializer("key", mode="wrap")
    def hide(self, value: SecretStr, write: Any) -> Any:
        return write(value)


@pytest.mark.parametrize("model", [Revealing, RevealingModel])
def test_secret_with_a_custom_serializer_round_trips(model: Any) -> None:
    assert round_trip(model, model(key=SecretStr(SECRET))).key.get_secret_value() == SECRET


def test_rejects_serializer_that_returns_asterisks() -> None:
    message = error_message(lambda: make_codec(Hiding).encode(Hiding(key=SecretStr(SECRET))))
    assert message.startswith("payload.key is a secret that is serialized as asterisks")


class Card(Secret[str]):
    def _display(self) -> str:
        return "****-1111"


@pytest.mark.parametrize("secret", [SecretStr(SECRET), SecretBytes(b"\xff"), Secret[int](7), Card("4111-1111")])
@pytest.mark.parametrize(
    ("annotation", "wrap", "path"),
    [
        (dict[str, Any], lambda secret: {"key": secret}, "result.key"),
        (dict, lambda secret: {"keys": {secret}}, "result.keys[0]"),
        (list[object] | None, lambda secret: [1, (secret,)], "result[1][0]"),
        (Loose, lambda secret: Loose(value=secret), "result.value"),
        (Any, lambda secret: Loose(value=secret), "result.value"),
    ],
)
def test_rejects_secret_whatever_its_annotation(annotation: Any, wrap: Any, path: str, secret: object) -> None:
    codec = TypeCodec(annotation, what="result", allow_untyped=True)
    message = error_message(lambda: codec.encode_text(wrap(secret)))
    assert message.startswith(f"{path} is a secret that is serialized as asterisks")
    assert SECRET not in message
    assert f"{path} is a secret" in error_message(lambda: codec.encode_many([wrap(secret)]))


@pytest.mark.parametrize("annotation", [Loose, Any])
def test_rejects_secret_as_a_key(annotation: Any) -> None:
    codec = TypeCodec(annotation, what="result", allow_untyped=True)
    message = error_message(lambda: codec.encode(Loose(value={SecretStr(SECRET): 1})))
    assert message.startswith("result.value has a key that is a secret")
    assert codec.encode(Loose(value={"**********": 1}))[0]["value"] == {"**********": 1}


def test_rejects_secret_in_an_iterator() -> None:
    codec = TypeCodec(list[Any], what="result", allow_untyped=True)
    assert error_message(lambda: codec.encode([iter([SecretStr(SECRET)])])).startswith("result[0][0] is a secret")
    assert codec.encode([iter(["********** Report **********"])])[0] == [["********** Report **********"]]


class Commented(Revealing):
    note: str


class Reshaped(BaseModel):
    key: SecretStr
    note: str

    @model_serializer
    def write(self) -> list[str]:
        return ["v1", self.key.get_secret_value(), self.note]

    @model_validator(mode="before")
    @classmethod
    def read(cls, data: Any) -> Any:
        return {"key": data[1], "note": data[2]} if isinstance(data, list) else data


@pytest.mark.parametrize("model", [Commented, Reshaped])
@pytest.mark.parametrize("key", [SECRET, "a**********z"])
def test_asterisks_beside_or_in_a_revealed_secret_are_just_text(model: Any, key: str) -> None:
    received = round_trip(model, model(key=SecretStr(key), note="**********"))
    assert (received.key.get_secret_value(), received.note) == (key, "**********")


def test_asterisks_in_a_type_without_secrets_are_just_text() -> None:
    assert round_trip(Item, Item(note="**********")).note == "**********"


# --- types -----------------------------------------------------------------------------------------------------------


class Unsupported:
    pass


class Incomplete(BaseModel):
    other: NotYetThere  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize("annotation", [Unsupported, list[Unsupported], Incomplete])
def test_rejects_type_that_pydantic_does_not_support(annotation: Any) -> None:
    message = error_message(lambda: make_codec(annotation), InvalidOption)
    assert message.startswith("Cannot serialize the type declared for payload as JSON: ")


@pytest.mark.parametrize("value", [b"x", {1}, Decimal(1), object()])
def test_untyped_codec_accepts_only_json_values(value: object) -> None:
    expected = f"is of type {type(value).__name__}, which cannot be serialized"
    assert expected in error_message(lambda: make_codec(Any).encode(value))
    assert expected in error_message(lambda: make_codec(object).encode(value))


def test_caller_chooses_the_limit_and_error_class() -> None:
    codec = TypeCodec(str, what="result", error=ResultInvalid, limit=10)
    with pytest.raises(ResultInvalid, match="Expected result to be at most 10 bytes as JSON, got 12"):
        codec.encode("0123456789")
    with pytest.raises(ResultInvalid, match="result: Input should be a valid string"):
        codec.validate_json("5")
    assert LIMITS.result == 256 * 1024
