"""The bitmap of unset fields, and how it follows a changed payload."""

from __future__ import annotations

import copy
import json
import pickle
import zlib
from base64 import b64encode
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.run import get_unset_fields
from actorjobs._model.unset_fields import NamesByPath, UnsetFields, carry_unset

PAYLOAD = {"id": 1, "email": None, "lines": [{"note": "", "sku": "a"}, {"note": "", "sku": "b"}], "paid": True}
UNSET: NamesByPath = {(): {"email", "paid"}, ("lines", 1): {"note"}}


def build(unset: NamesByPath, payload: Any) -> UnsetFields:
    bitmap = UnsetFields.from_names(unset, payload, json.dumps(payload))
    assert bitmap is not None
    return bitmap


def read(bitmap: UnsetFields | None) -> NamesByPath:
    return {} if bitmap is None else bitmap.read_names(json.loads(bitmap.payload_json))


def test_stored_format_has_one_bit_per_sorted_key() -> None:
    assert build(UNSET, PAYLOAD) == b64encode(bytes([0b1001_00_10])).decode()
    assert read(build(UNSET, PAYLOAD)) == UNSET


def test_payload_without_unset_fields_has_no_bitmap() -> None:
    assert UnsetFields.from_names({(): set()}, PAYLOAD, json.dumps(PAYLOAD)) is None


def test_order_of_keys_does_not_matter() -> None:
    reordered = json.dumps(dict(reversed(PAYLOAD.items())))
    assert read(UnsetFields.bind(str(build(UNSET, PAYLOAD)), reordered)) == UNSET


def test_repetitive_bitmap_is_compressed() -> None:
    unset: NamesByPath = {(index,): {"note"} for index in range(2000)}
    bitmap = build(unset, [{"note": "", "sku": "a"}] * 2000)
    assert len(bitmap) < 50
    assert read(bitmap) == unset


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"address": {"city": "York"}}, UNSET),
        ({"email": "ann@example.org"}, {(): {"paid"}, ("lines", 1): {"note"}}),
        ({"paid": 1}, {(): {"email"}, ("lines", 1): {"note"}}),
        ({"lines": [{"note": "", "sku": "b"}]}, {(): {"email", "paid"}}),
        ({"email": "", "paid": False, "lines": None}, {}),
    ],
)
def test_field_stays_unset_only_with_the_same_path_and_value(changes: dict[str, Any], expected: NamesByPath) -> None:
    stored = str(build(UNSET, PAYLOAD))
    assert read(carry_unset(stored, json.dumps(PAYLOAD), json.dumps(PAYLOAD | changes))) == expected


@pytest.mark.parametrize(
    "bitmap",
    ["?", "é", "AAE=", "z:AAAA", "z:" + b64encode(zlib.compress(bytes(10_000))).decode()],
    ids=["not base64", "not ASCII", "too many bits", "not zlib", "decompression bomb"],
)
def test_malformed_bitmap_is_rejected(bitmap: str) -> None:
    with pytest.raises(aj.PayloadInvalid, match="unset_fields"):
        read(UnsetFields.bind(bitmap, json.dumps(PAYLOAD)))


def test_envelope_follows_every_change_of_its_payload() -> None:
    bitmap = str(build(UNSET, PAYLOAD))
    envelope = aj.Envelope(job="a", queue="default", payload=copy.deepcopy(PAYLOAD), unset_fields=bitmap)
    edited = PAYLOAD | {"account": 7, "email": "ann@example.org"}
    copies = [
        envelope.model_copy(update={"payload": edited}),
        aj.Envelope(**envelope.model_dump() | {"payload": edited}),
    ]
    envelope.payload.update(edited)
    copies += [envelope, envelope.model_copy(deep=True), pickle.loads(pickle.dumps(envelope))]
    copies.append(aj.Envelope.model_validate_json(envelope.model_dump_json()))
    for changed in copies:
        assert read(get_unset_fields(changed)) == {(): {"paid"}, ("lines", 1): {"note"}}
