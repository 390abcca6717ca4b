"""Equal sets, which must be equal payloads. 0 and 8 collide, so they keep their insertion order."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, RootModel

import actorjobs as aj
from actorjobs._codec import TypeCodec
from actorjobs._jobs.payloads import digest_defaults
from actorjobs.testing import RecordingDispatcher


class Model(BaseModel, frozen=True):
    ids: frozenset[int]


@dataclass
class Record:
    ids: set[int]
    others: Iterable[int] = ()


@pytest.mark.parametrize(
    ("annotation", "value", "text"),
    [
        (set[int], [16, 8, 0], "[0,8,16]"),
        (set[str | int | None], [None, *"dcba", 1], '[1,"a","b","c","d",null]'),
        (dict[int, Sequence[set[int]]], {1: [[9], [8, 0]]}, '{"1":[[9],[0,8]]}'),
        (set[tuple[int, int]], [(2, 1), (1, 0)], "[[1,0],[2,1]]"),
        (set[Model], [{"ids": [1]}, {"ids": [8, 0]}], '[{"ids":[0,8]},{"ids":[1]}]'),
        (RootModel[set[int]], [8, 0], "[0,8]"),
        (Record, Record({8, 0}, [2, 1]), '{"ids":[0,8],"others":[2,1]}'),
        (Record, Record({1}, {8, 0}), '{"ids":[1],"others":[8,0]}'),
    ],
)
def test_only_declared_sets_are_sorted(annotation: Any, value: Any, text: str) -> None:
    codec = TypeCodec(annotation, what="payload")
    value = codec.conform(value)
    assert codec.encode_text(value) == text
    assert [payload.text for payload in codec.encode_many([value])] == [text]


def test_default_matches_its_stored_form() -> None:
    assert digest_defaults([("ids", {8, 0})]) == digest_defaults([("ids", [0, 8])])


async def test_assert_dispatched_matches_an_equal_set() -> None:
    @aj.job("sets")
    async def notify(payload: Model) -> None: ...

    with RecordingDispatcher() as recorder:
        await notify.dispatch(Model(ids=[0, 8]))
    recorder.assert_dispatched(notify, Model(ids=[8, 0]))
    recorder.assert_dispatched("sets", {"ids": {8, 0}})
