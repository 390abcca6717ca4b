"""`Iterable` values, which must be readable more than once."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel, RootModel
from typing_extensions import TypedDict

import actorjobs as aj
from actorjobs._codec import TypeCodec
from actorjobs.errors import InvalidOption, PayloadInvalid
from actorjobs.testing.harness import JobHarness


class Model(BaseModel, frozen=True):
    ids: Iterable[int]


class Tree(BaseModel):
    default: Iterable[Tree] = ()
    metadata: Model | None = None


class Custom(BaseModel):
    ids: Iterable[int]

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


@dataclass(frozen=True, slots=True)
class Record:
    ids: Iterable[int]


class Fields(TypedDict):
    ids: Iterable[int]


class Pair(NamedTuple):
    ids: Iterable[int]


class Lazy(BaseModel):
    ids: Generator[int, None, None]


SHAPES = {
    "bare": (Iterable, lambda ids: ids, lambda value: value),
    "union": (Iterable[int] | str | None, lambda ids: ids, lambda value: value),
    "nested": (dict[str, Iterable[Iterable[int]]], lambda ids: {"a": [ids]}, lambda value: value["a"][0]),
    "model": (Model, lambda ids: Model(ids=ids), lambda value: value.ids),
    "custom init": (Custom, lambda ids: Custom(ids=ids), lambda value: value.ids),
    "root model": (RootModel[Iterable[int]], RootModel[Iterable[int]], lambda value: value.root),
    "tree": (Tree, lambda ids: Tree(default=[{"metadata": {"ids": ids}}]), lambda value: value.default[0].metadata.ids),
    "dataclass": (Record, Record, lambda value: value.ids),
    "typed dict": (Fields, lambda ids: {"ids": ids}, lambda value: value["ids"]),
    "named tuple": (Pair, Pair, lambda value: value.ids),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_iterable_arrives_as_a_list_on_every_dispatch(shape: str) -> None:
    annotation, build, read = SHAPES[shape]
    codec = TypeCodec(annotation, what="payload")
    for ids in ([1, 2], (1, 2), {1, 2}, iter([1, 2]), range(1, 3), {1: 0, 2: 0}.keys()):
        value = codec.conform(build(ids))
        for text in (*(payload.text for payload in codec.encode_many([value, value])), codec.encode_text(value)):
            assert read(codec.validate_json(text)) == [1, 2]


@pytest.mark.parametrize("union", [Iterable[int] | Iterable[str], list[int] | list[str], set[int] | list[str] | None])
def test_union_does_not_exhaust_an_iterator(union: Any) -> None:
    codec = TypeCodec(dict[str, union], what="payload")
    assert codec.conform({"ids": iter("ab")}) == {"ids": ["a", "b"]}


def test_record_in_an_untyped_result() -> None:
    assert TypeCodec(Any, what="result", allow_untyped=True).encode_text(Record([1])) == '{"ids":[1]}'


def test_invalid_or_consumed_items_are_rejected() -> None:
    codec = TypeCodec(Model, what="payload")
    with pytest.raises(PayloadInvalid, match="integer"):
        codec.encode(Model(ids=["many"]))
    consumed = Model(ids=[1, 2])
    list(consumed.ids)
    with pytest.raises(PayloadInvalid, match="already read"):
        codec.encode(consumed)


@pytest.mark.parametrize("annotation", [Iterator[int], Generator[int, None, None], list[Lazy]])
def test_single_use_types_are_rejected(annotation: Any) -> None:
    with pytest.raises(InvalidOption, match="Declare a list or an Iterable"):
        TypeCodec(annotation, what="payload")


async def test_arguments_steps_messages_and_results(sqlite_url: str) -> None:
    def load() -> Iterable[int]:
        return iter([2])

    @aj.job("iterables", messages={"more": Iterable[int]})
    async def collect(ctx: aj.DurableContext, ids: Iterable[int]) -> Iterable[int]:
        parts = [ids, await ctx.step("load", load), await ctx.wait_for("more")]
        return (number for part in parts * 2 for number in part)

    async with JobHarness(collect, store=sqlite_url) as harness:
        handle = await collect.dispatch(iter([1]))
        await harness.runtime.runs.send(handle.id, "more", iter([3]))
        await harness.drain()
        assert await handle.result() == [1, 2, 3, 1, 2, 3]
