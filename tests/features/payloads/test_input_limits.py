"""Oversized and endless inputs are rejected before they are read in full."""

from __future__ import annotations

from collections import OrderedDict, UserList, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._codec import TypeCodec
from actorjobs._jobs.dispatch import envelopes, request
from actorjobs._runtime.internals import get_store
from actorjobs._store.backends.sqlite.dialect import SqliteDialect
from tests.conftest import MakeRuntime


class Lazy(BaseModel):
    numbers: Iterable[int]


class Untyped(BaseModel):
    data: Any


@dataclass
class Box:
    numbers: Any


@aj.job("test:note")
async def note(number: int = 0) -> None: ...


def endless(item: Any = 1) -> Iterator[Any]:
    """Yield until any limit in these tests is far exceeded, and then fail the test."""
    for _ in range(150_000):
        yield item
    pytest.fail("The iterator was read without a limit.")


def encode(annotation: Any, value: object) -> str:
    codec = TypeCodec(annotation, what="payload", limit=1024)
    return codec.encode_text(codec.conform(value))


@pytest.mark.parametrize(
    ("annotation", "wrap"),
    [
        (list[int], lambda items: items),
        (Iterable[int], lambda items: items),
        (list[int] | str, lambda items: items),
        (dict[str, list[int]], lambda items: OrderedDict(key=items)),
        (dict[str, Any], lambda items: {"key": items}),
        (list[list[int]], lambda items: iter([items])),
        (list[list[int]], lambda items: deque([items])),
        (tuple[int, list[int]], lambda items: (1, items)),
        (Lazy, lambda items: Lazy(numbers=items)),
        (Untyped, lambda items: Untyped(data=[items])),
        (Box, Box),
    ],
)
def test_an_iterator_is_read_only_up_to_the_size_limit(annotation: Any, wrap: Callable[[Any], object]) -> None:
    assert "[1,2]" in encode(annotation, wrap(iter([1, 2])))
    with pytest.raises(aj.PayloadInvalid, match="at most 1,024 bytes as JSON, got more than 512 items"):
        encode(annotation, wrap(endless()))


class Pages:
    def __iter__(self) -> Iterator[int]:
        return endless()


class Cursor(BaseModel):
    position: int

    def __next__(self) -> int:
        pytest.fail("The cursor was advanced.")


@pytest.mark.parametrize("value", [[1] * 600, range(10**12), set(range(600)), Pages(), [[1] * 10_000] * 1000])
def test_a_collection_is_validated_only_up_to_the_size_limit(value: object) -> None:
    with pytest.raises(aj.PayloadInvalid, match="more than 512 items"):
        encode(list[int], value)


@pytest.mark.parametrize("value", [[["x"] * 30] * 30, UserList(["x"] * 30)])
def test_the_validation_of_a_large_value_stops_at_its_first_error(value: object) -> None:
    with pytest.raises(aj.PayloadInvalid, match=r"payload\[0\]") as caught:
        encode(list[int], value)
    assert "[1]" not in str(caught.value)


def test_a_small_value_with_a_set_reports_every_error() -> None:
    with pytest.raises(aj.PayloadInvalid, match=r"payload\[0\]\[1\]"):
        encode(tuple[list[int], set[int]], (["x", "y"], {1}))


def test_a_small_set_does_not_hide_a_long_collection() -> None:
    with pytest.raises(aj.PayloadInvalid, match=r"payload\[0\]\[0\]") as caught:
        encode(set[tuple[int, ...]], {("x",) * 600})
    assert "[1]" not in str(caught.value)


def test_items_that_validation_discards_do_not_count_toward_the_size_limit() -> None:
    row = {"data": 1, "embedding": [0.0] * 1536}
    assert encode(list[Untyped], [row]) == encode(list[Untyped], iter([row])) == '[{"data":1}]'
    assert encode(set[int], [1, 2] * 1000) == "[1,2]"


def test_a_type_with_its_own_validator_is_not_read_as_an_iterator() -> None:
    assert encode(list[Cursor], [Cursor(position=2)]) == '[{"position":2}]'


def test_a_failing_iterator_is_named_as_the_cause() -> None:
    with pytest.raises(aj.PayloadInvalid, match="An iterator in payload raised ZeroDivisionError"):
        encode(list[int], (1 // number for number in (1, 0)))


def test_the_densest_value_that_fits_is_accepted() -> None:
    assert len(encode(list[int], [1] * 511)) == 1023


def test_reading_an_iterator_leaves_the_callers_container_unchanged() -> None:
    numbers = iter([1])
    value = {"key": numbers}
    assert encode(dict[str, list[int]], value) == '{"key":[1]}'
    assert value["key"] is numbers


async def test_endless_bulk_arguments_are_rejected(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request, "MAX_RUNS", 3)
    monkeypatch.setattr(envelopes, "MAX_RUNS", 3)
    with pytest.raises(aj.InvalidOption, match="at most 3 payloads"):
        note.envelopes(endless({}))
    async with make_runtime(note).client() as runtime, runtime.batch("notes") as batch:
        too_many: Any
        for dispatch_many in (runtime.dispatch_many, batch.dispatch_many):
            for too_many in (endless(note.envelope()), [note.envelope()] * 4):
                with pytest.raises(aj.InvalidOption, match=r"at most (3|100,000) envelopes"):
                    await dispatch_many(too_many)
        with pytest.raises(aj.InvalidOption, match="at most 100,000 values for job"):
            await runtime.runs.list(job=endless("test:note"))
        assert not await runtime.runs.list()


def test_a_chain_has_a_maximum_length() -> None:
    links: Any = [note.step()] * 10_001
    with pytest.raises(aj.InvalidOption, match="at most 10,000 links"):
        aj.chain(*links)


def test_declared_queues_and_the_queues_of_jobs_share_one_maximum() -> None:
    queues = {f"queue-{number}": 1 for number in range(3000)}
    aj.Runtime(store="sqlite://", queues=queues)
    with pytest.raises(aj.InvalidOption, match="at most 3,000 queues"):
        aj.Runtime(store="sqlite://", queues=queues, jobs=[note])


async def test_an_unknown_name_is_truncated_in_its_error(make_runtime: MakeRuntime) -> None:
    name = "x" * 100_000
    arguments: Any = {name: 1}
    async with make_runtime(note).client() as runtime:
        for call in (
            lambda: runtime.envelope(name, {}),
            lambda: runtime.envelope("test:note", arguments),
            lambda: note.envelope(**arguments),
            lambda: runtime.queues.pause(name),
            lambda: runtime.schedules.get(name),
        ):
            with pytest.raises(aj.ActorJobsError) as raised:
                await call()
            assert len(str(raised.value)) < 1000


@pytest.fixture
def small_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SqliteDialect, "max_insert_size", 2)
    monkeypatch.setattr(SqliteDialect, "max_atomic_size", 4)


@pytest.mark.usefixtures("small_transactions")
async def test_sqlite_splits_a_batch_that_cannot_finish_in_between(make_runtime: MakeRuntime) -> None:
    totals: list[int] = []

    @aj.job("test:spread")
    async def spread(ctx: aj.JobContext) -> None:
        assert ctx.batch is not None
        await ctx.batch.dispatch_many(note.envelopes([{}] * 5))

    @aj.job("test:done")
    async def done() -> None:
        totals.append((await runtime.batches.get(batch.id)).done)

    clock = aj.VirtualClock()
    async with make_runtime(note, spread, done, clock=clock) as runtime:
        async with runtime.batch("notes", then=done) as batch:
            await batch.dispatch_many(note.envelopes([{}] * 5))
            await batch.dispatch_many([spread.options(delay=5).envelope()])
        with pytest.raises(aj.InvalidOption, match="at most 4 runs in one SQLite transaction, got 5"):
            await batch.dispatch_many(note.envelopes([{}] * 5))
        await clock.advance(10)
    assert totals == [11]


@pytest.mark.usefixtures("small_transactions")
async def test_sqlite_refuses_a_large_dispatch_that_must_be_atomic(make_runtime: MakeRuntime) -> None:
    links: Any = [note.step(number=1)] * 5
    async with make_runtime(note).client() as runtime:
        with pytest.raises(aj.InvalidOption, match="at most 4 runs"):
            await aj.chain(*links).dispatch()
        async with get_store(runtime).engine.begin() as connection:
            with pytest.raises(aj.InvalidOption, match="at most 4 runs"):
                await runtime.dispatch_many(note.envelopes([{}] * 5), tx=connection)
        assert not await runtime.runs.list()
        await aj.chain(*links[:4]).dispatch()
        assert len(await runtime.runs.list()) == 4
