"""A published job keeps the set fields of its payload."""

from __future__ import annotations

import json
from random import Random

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._codec import MAX_SIZE
from tests.runtime.external.support import Broker, wait_until_finished


class Point(BaseModel):
    x: int = 0
    y: int = 0


class Shape(BaseModel):
    name: str = ""
    points: list[Point] = []


@aj.job("external:draw", queue="work", routing_keys=["shape.changed"], max_size=MAX_SIZE)
async def draw(shape: Shape) -> int:
    return len(shape.model_fields_set) + sum(len(point.model_fields_set) for point in shape.points)


async def test_absent_and_unset_fields_arrive_unset(broker: Broker) -> None:
    async with broker.producer():
        await draw.dispatch(Shape(points=[Point(x=0), Point()]))
    await broker.publish("external:draw", {"points": [{"x": 0}, {}]})
    await broker.emit("shape.changed", b'{"points": [{"x": 0}, {}]}')
    async with broker.runtime(draw) as worker:
        assert [run.result for run in await wait_until_finished(worker, 3)] == [2, 2, 2]


@pytest.mark.parametrize("bitmap", ["////", 7])
async def test_malformed_bitmap_is_rejected(broker: Broker, bitmap: object) -> None:
    headers = {"actorjobs-options": json.dumps({"unset_fields": bitmap})}
    await broker.publish("external:draw", {"name": ""}, headers=headers)
    async with broker.runtime(draw):
        assert (await broker.take_reason()).startswith(("PayloadInvalid", "InvalidOption"))


@pytest.fixture
def long_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep connections open while a busy machine builds and encodes models on the event loop."""
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.url.HEARTBEAT_SECONDS", 600)


@pytest.mark.long
@pytest.mark.usefixtures("long_heartbeat")
async def test_largest_payload_fits_in_a_frame_or_raises(broker: Broker) -> None:
    count = MAX_SIZE // len('{"x":0,"y":0},') - 2
    variants = [Point(), Point(x=0), Point(y=0), Point(x=0, y=0)]
    async with broker.producer():
        with pytest.raises(aj.InvalidOption, match="headers"):  # Random bits cannot be compressed.
            await draw.dispatch(Shape(points=Random(0).choices(variants, k=count)))
        await draw.dispatch(Shape(points=[Point(x=0)] * count))
    async with broker.runtime(draw) as worker:
        [run] = await wait_until_finished(worker, 1)
    assert run.result == count + 1
