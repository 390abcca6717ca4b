"""A decoded payload has the same `model_fields_set` as the payload that was encoded."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel, create_model
from typing_extensions import TypedDict

from actorjobs._jobs.payloads import ModelPayload


class Patch(BaseModel, frozen=True):
    id: int = 0
    email: str | None = None


@dataclass
class Holder:
    patch: Patch


class Record(TypedDict):
    patch: Patch


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Tree(BaseModel):
    label: str = ""
    children: list[Tree] = []


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    user_name: str = Field("", alias="userName")
    nick_name: str = Field("", alias="nickName")
    key: UUID = Field(default_factory=uuid4)


UNSET = Patch(id=1)
NULL = Patch(id=2, email=None)


def send(model: type[BaseModel], value: object) -> Any:
    schema = ModelPayload(model)
    encoded = schema.encode(value)
    assert schema.encode_many([value])[0].details == encoded.details
    return schema.codec.decode(encoded)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Patch | None, UNSET),
        (list[Patch], [UNSET, NULL, Patch()]),
        (tuple[int, Patch, Patch], (1, NULL, UNSET)),
        (deque[Patch], deque([NULL, UNSET])),
        (dict[str, list[Patch]], {"z": [UNSET], "a": [NULL]}),
        (dict[int, Patch], {10: UNSET, 9: NULL}),
        (Holder, Holder(UNSET)),
        (Record, {"patch": UNSET}),
        (RootModel[dict[str, Patch]], RootModel[dict[str, Patch]]({"root": UNSET, "b": NULL})),
        (list[Annotated[Cat | Dog, Field(discriminator="kind")]], [Cat(), Dog(kind="dog"), Cat(lives=9)]),
        (Tree, Tree(children=[Tree(label=""), Tree(children=[Tree()])])),
    ],
)
def test_nested_models_keep_their_set_fields(annotation: Any, value: object) -> None:
    model = create_model("Outer", inner=(annotation, ...), flag=(bool, True))
    sent = model(inner=value)
    assert send(model, sent).model_dump(exclude_unset=True) == sent.model_dump(exclude_unset=True)


def test_models_in_a_set_keep_their_set_fields() -> None:
    model = RootModel[frozenset[Patch]]
    received = send(model, model(frozenset(Patch(id=n) if n % 3 else Patch(id=n, email=None) for n in range(12))))
    assert {patch.id for patch in received.root if "email" in patch.model_fields_set} == {0, 3, 6, 9}


def test_generated_default_keeps_its_value_and_stays_unset() -> None:
    sent = Open.model_validate({"userName": "", "color": "red"})
    received = send(Open, sent)
    assert (received.key, received.model_fields_set) == (sent.key, {"user_name", "color"})


def test_absent_field_of_raw_data_is_unset() -> None:
    assert send(Open, {"nickName": ""}).model_fields_set == {"nick_name"}


def test_model_in_raw_data_keeps_its_set_fields() -> None:
    model = create_model("Outer", inner=(Patch, ...))
    assert send(model, {"inner": UNSET}).inner.model_fields_set == {"id"}


def test_type_without_defaults_is_not_inspected() -> None:
    assert not ModelPayload(create_model("Plain", id=(int, ...))).codec._has_model_defaults


def test_set_of_items_that_only_the_schema_can_serialize() -> None:
    class Blobs(BaseModel):
        model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        items: set[tuple[int, bytes]]
        note: str = ""

    encoded = ModelPayload(Blobs).encode(Blobs(items={(1, b"\xff")}))
    assert encoded.read_record().read_names(encoded.value) == {(): {"note"}}
