"""Tests for detecting records that would be read as another class."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from typing import Annotated, Any

import pytest
from pydantic import Discriminator, Field

from actorjobs._codec.lookalikes import find_ambiguity, find_misreading

Refund = make_dataclass("Refund", [("id", int)])
Same = make_dataclass("Same", [("id", int)])
Text = make_dataclass("Text", [("id", str)])
Lenient = make_dataclass("Lenient", [("id", int), ("cents", int, 0), ("tags", list, field(default_factory=list))])
Renamed = make_dataclass("Renamed", [], bases=(Refund,))
Partial = make_dataclass("Partial", [("cents", int)], bases=(Renamed,))


@pytest.mark.parametrize(
    ("written", "read", "received"),
    [
        (Refund, Text | Same | Refund, "Same"),
        (Refund, Annotated[Lenient | Refund, "note"], "Lenient"),
        (Partial, Text | tuple[Refund, ...], "Refund"),
        *((Refund, read, None) for read in (Refund | Same, Partial | Refund, tuple[Same, Refund], Same)),
        *((Refund, Annotated[Same | Refund, tag], None) for tag in (Discriminator("id"), Field(discriminator="id"))),
        (Renamed, Refund, None),
        (Lenient, Refund | Lenient, None),
    ],
)
def test_record_is_misread_as_an_earlier_member_or_a_smaller_base(
    written: type, read: Any, received: str | None
) -> None:
    expected = received and f"a value of type {written.__name__} would arrive as {received}"
    assert find_misreading(written, read) == expected


def test_nested_record_is_ambiguous_if_it_has_the_keys_of_a_subclass() -> None:
    received = {"a": ([Refund(1)],)}
    read = dict[str, tuple[list[Refund], ...]]
    assert find_ambiguity({"a": [[{"id": 1}]]}, received, read) is None
    assert "Partial would arrive as Refund" in find_ambiguity({"a": [[{"id": 1, "cents": 5}]]}, received, read)
