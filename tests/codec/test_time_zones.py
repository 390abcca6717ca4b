"""A datetime keeps its `ZoneInfo` at any depth, and never changes its instant."""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime, time
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import orjson
import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, ConfigDict, PlainSerializer, PlainValidator, RootModel

from actorjobs._codec import TypeCodec
from actorjobs._codec.details import apply_record
from actorjobs._model.encoded import Encoded
from actorjobs._model.unset_fields import UnsetFields, carry_unset, convert_marks

BERLIN = ZoneInfo("Europe/Berlin")
AT = datetime(2027, 3, 27, 9, tzinfo=BERLIN)
LATER = datetime(2027, 7, 1, tzinfo=ZoneInfo("Asia/Tokyo"))
TEXT = '{"at":"2027-03-27T09:00:00+01:00","note":""}'


class Event(BaseModel):
    model_config = ConfigDict(frozen=True)

    at: AwareDatetime
    note: str = ""


class StrictEvent(BaseModel):
    at: datetime
    note: str


@dataclass(frozen=True, slots=True)
class Slot:
    at: datetime


class Span(NamedTuple):
    start: datetime
    end: datetime


def send(annotation: Any, value: object, received_as: Any = None) -> Any:
    stored = TypeCodec(annotation, what="result").encode_result(value)
    return TypeCodec(received_as or annotation, what="result").decode(stored)


def build_record(zone: str = "Europe/Berlin") -> UnsetFields:
    payload = orjson.loads(TEXT)
    bitmap = UnsetFields.from_names({(): {"note"}}, payload, TEXT)
    record = UnsetFields.add_marks(bitmap, {("at",): zone}, payload, TEXT)
    assert record is not None
    return record


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, AT),
        (datetime, datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN)),
        (datetime, datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN)),
        (datetime, datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)),
        (datetime, datetime.max.replace(tzinfo=BERLIN)),
        (Annotated[datetime, PlainSerializer(lambda at: at.astimezone(UTC).isoformat())], AT),
        (list[datetime | None], [AT, None, LATER, AT]),
        (tuple[int, datetime], (1, AT)),
        (deque[datetime], deque([AT])),
        (frozenset[datetime], frozenset([AT])),
        (set[Event], {Event(at=AT)}),
        (dict[int, datetime], {2: AT, 1: LATER}),
        (dict[datetime, Event], {LATER: Event(at=AT), AT: Event(at=LATER)}),
        (RootModel[list[datetime]], RootModel[list[datetime]]([AT])),
        (time, time(9, tzinfo=BERLIN)),
        (time, time(9, tzinfo=ZoneInfo("UTC"))),
        (datetime, datetime(1890, 1, 1, tzinfo=BERLIN)),
        (Annotated[datetime, PlainValidator(datetime.fromisoformat)], AT),
        (Slot, Slot(AT)),
        (Span, Span(AT, LATER)),
    ],
)
def test_datetime_arrives_as_sent(annotation: Any, value: object) -> None:
    assert repr(send(annotation, value)) == repr(value)


def test_other_datetimes_get_no_zone() -> None:
    received = send(list[datetime], [datetime.fromisoformat(AT.isoformat()), AT, AT.replace(tzinfo=None)])
    assert [isinstance(at.tzinfo, ZoneInfo) for at in received] == [False, True, False]


def test_field_that_the_receiver_requires_stays_set() -> None:
    assert send(Event, Event(at=AT), StrictEvent).model_fields_set == {"at", "note"}


@pytest.mark.parametrize("zone", ["Mars/Olympus", "Europe", "/absolute", ""])
def test_unknown_zone_leaves_the_offset(zone: str, caplog: pytest.LogCaptureFixture) -> None:
    event = apply_record(Event.model_validate_json(TEXT), build_record(zone))
    assert (event.at.isoformat(), event.model_fields_set) == (AT.isoformat(), {"at"})
    assert "does not have its time zone" in caplog.text


@pytest.mark.parametrize("raw", [b"", b"7", b"[1,2]", b'[1,{"a":[[]]}]', b'[1,["a"]]', b'[1,{"a":[99]}]'])
def test_malformed_zones_are_ignored(raw: bytes) -> None:
    for text in (raw.decode(), b64encode(zlib.compress(raw)).decode()):
        record = UnsetFields.bind(convert_marks(build_record(), lambda _, text=text: text), TEXT)
        event = apply_record(Event.model_validate_json(TEXT), record)
        assert (isinstance(event.at.tzinfo, ZoneInfo), event.model_fields_set) == (False, {"at"})


@pytest.mark.parametrize("details", ["", "x", "00000000.QA==", '{"$encrypted": "AAAA"}'])
def test_malformed_details_are_ignored(details: str) -> None:
    assert TypeCodec(Event, what="result").decode(Encoded(TEXT, details)).model_fields_set == {"at", "note"}


def test_only_an_unchanged_datetime_keeps_its_zone() -> None:
    extended = TEXT.replace("{", '{"added":[1],')
    moved = TEXT.replace("T09", "T10")
    for text, zones in ((extended, {("at",): "Europe/Berlin"}), (moved, {})):
        record = carry_unset(build_record(), TEXT, text)
        assert record is not None
        assert record.read_marks(orjson.loads(text)) == zones
    assert UnsetFields.bind(str(build_record()), moved).read_marks(orjson.loads(moved)) == {}


def test_reader_that_knows_no_zones_finds_the_bitmap() -> None:
    decompressor = zlib.decompressobj()
    bitmap = decompressor.decompress(b64decode(build_record().removeprefix("z:"), validate=True))
    assert (bitmap, decompressor.eof) == (b"\x40", True)


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("Asia/Tokyo")])
def test_zone_that_the_receivers_validator_chooses_is_kept(zone: Any) -> None:
    converted = Annotated[datetime, AfterValidator(lambda at: at.astimezone(zone))]
    assert send(datetime, AT, converted).tzinfo is zone
