"""A model arrives as it was sent, whatever its validators and serializers do with unset and empty fields."""

from __future__ import annotations

import zlib
from base64 import b64decode
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, cast
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import orjson
import pydantic_core
import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainValidator, create_model, model_serializer

from actorjobs._codec import TypeCodec
from actorjobs._jobs.versions.links import merge_input
from actorjobs._model.encoded import EncodedPayload
from actorjobs._model.unset_fields import convert_marks
from actorjobs.errors import PayloadInvalid

Lowercase = Annotated[str | None, AfterValidator(str.lower)]
AT = datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    id: UUID = Field(default_factory=uuid4)
    name: str | None = None
    email: Lowercase = None
    code: Annotated[str, Field(max_length=2)] = "unknown"


class Other(BaseModel):
    kind: Literal["other"] = "other"


class Sparse(BaseModel):
    at: datetime | None = None
    phone: str | None = None
    tags: list[str] = []
    country: str | None = "DE"

    @model_serializer(mode="wrap")
    def write(self, write: Any) -> dict[str, Any]:
        return {name: value for name, value in write(self).items() if value}


def codec(annotation: Any) -> TypeCodec:
    return TypeCodec(annotation, what="payload")


@pytest.mark.parametrize("encode", ["encode_payload", "encode_result"])
@pytest.mark.parametrize(
    "value",
    [Patch(), Patch(name=None), Patch(email="a@b.c"), Sparse(), Sparse(phone=None), Sparse(at=AT, phone=None, tags=[])],
)
def test_model_arrives_with_its_set_fields(encode: str, value: BaseModel) -> None:
    for annotation, sent in ((type(value), value), (list[type(value) | Other], [Other(), value])):
        received = codec(annotation).decode(getattr(codec(annotation), encode)(sent))
        model = received[1] if isinstance(received, list) else received
        assert (repr(model), model.model_fields_set) == (repr(value), value.model_fields_set)


def test_unset_tag_still_selects_the_member_of_a_union() -> None:
    union = codec(Annotated[Other | Patch, Field(discriminator="kind")])
    patch = Patch()
    assert union.decode(union.encode_payload(patch)) == patch


def test_invalid_field_is_refused_if_it_is_set() -> None:
    with pytest.raises(PayloadInvalid, match="code: String should have at most 2 characters"):
        codec(Patch).encode_payload(Patch.model_construct(code="unknown"))


def test_invalid_default_is_refused_where_no_details_are_stored() -> None:
    with pytest.raises(PayloadInvalid):
        codec(Patch).encode(Patch())


def test_reader_may_have_gained_or_lost_a_field_but_not_changed_a_rejected_default() -> None:
    stored = codec(Patch).encode_payload(Patch())
    newer = create_model("Newer", email=(Lowercase, None), added=(int, 1))
    assert codec(newer).decode(stored).model_fields_set == set()
    changed = create_model("Changed", email=(Lowercase, "unknown"))
    with pytest.raises(PayloadInvalid):
        codec(changed).decode(stored)


def test_unset_fields_are_not_removed_from_a_dict() -> None:
    with pytest.raises(PayloadInvalid):
        codec(dict[str, str]).decode(codec(Patch).encode_payload(Patch()))


def test_omitted_null_is_refused_if_its_default_differs() -> None:
    with pytest.raises(PayloadInvalid, match=r"payload\.country would arrive with a different value"):
        codec(Sparse).encode_payload(Sparse(country=None))


def test_omitted_fields_follow_the_only_stream_that_the_previous_release_reads() -> None:
    def read_first_stream(value: Sparse) -> Any:
        texts: list[str] = []
        convert_marks(codec(Sparse).encode_payload(value).details or "", lambda text: texts.append(text) or text)
        return orjson.loads(zlib.decompressobj().decompress(b64decode(texts[0])))

    assert read_first_stream(Sparse(at=AT, phone=None)) == read_first_stream(Sparse(at=AT))


def test_omitted_field_stays_set_only_in_an_unchanged_object() -> None:
    items = codec(list[Sparse])
    stored = items.encode_payload([Sparse(phone=None), Sparse(phone=None)])
    edited = items.decode(stored.with_text('[{"country":"DE"},{"country":"FR"}]'))
    assert [item.model_fields_set for item in edited] == [{"phone"}, {"country"}]


def test_excluded_field_that_was_cleared_arrives_as_set() -> None:
    model = create_model("Excluded", note=(str | None, Field(None, exclude=True)))
    assert codec(model).decode(codec(model).encode_payload(model(note=None))).model_fields_set == {"note"}


def test_omitted_null_does_not_set_another_default() -> None:
    other = codec(create_model("Counted", phone=(int, 0)))
    assert other.decode(codec(Sparse).encode_payload(Sparse(phone=None))).model_fields_set == set()


@pytest.mark.parametrize("fields", [(), ("", "at", "phone", "tags", "country")])
def test_omitted_field_stays_set_in_the_next_link(fields: tuple[str, ...]) -> None:
    merged = merge_input(EncodedPayload("{}"), fields, codec(Sparse).encode_result(Sparse(phone=None)))
    assert codec(Sparse).decode(merged).model_fields_set == {"phone"}


def test_validator_that_converts_a_datetime_keeps_its_choice() -> None:
    in_utc = codec(Annotated[datetime, PlainValidator(lambda text: datetime.fromisoformat(text).astimezone(UTC))])
    assert in_utc.decode(in_utc.encode_result(AT)).tzinfo is UTC
    in_utc = codec(Annotated[datetime, AfterValidator(lambda moment: moment.astimezone(UTC))])
    assert in_utc.decode(codec(datetime).encode_result(AT.replace(tzinfo=ZoneInfo("Europe/London")))).tzinfo is UTC


@pytest.mark.skipif(not hasattr(pydantic_core, "MISSING"), reason="Pydantic has no MISSING before 2.12.")
def test_missing_sentinel_is_accepted_beside_a_null() -> None:
    missing = cast("Any", pydantic_core).MISSING
    model = create_model("Partial", name=(str | missing, missing), note=(str | None, None))
    received = codec(model).decode(codec(model).encode_payload(model(note=None)))
    assert (received.name, received.model_fields_set) == (missing, {"note"})


def test_numpy_integers_are_exact() -> None:
    numpy = pytest.importorskip("numpy")
    number = 1234567890123456789
    [scalar] = array = numpy.array([number])
    for annotation, value, expected in (
        (int, scalar, number),
        (list[int], array, [number]),
        (list[int], [scalar], [number]),
        (set[int], {scalar}, {number}),
        (list[int], {scalar: 1}.keys(), [number]),
        (dict[int, int], {scalar: 1}, {number: 1}),
        (dict[str, int], {"id": scalar}, {"id": number}),
    ):
        assert codec(annotation).conform(value) == expected
    packed = codec(Annotated[bytes, PlainValidator(lambda items: items.tobytes())])
    assert packed.conform(numpy.array([1, 2], dtype="uint8")) == b"\1\2"
