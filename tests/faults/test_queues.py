"""What people do to queues in RabbitMQ, and which worker gets a run."""

from __future__ import annotations

from typing import Any

import pytest
from pamqp import commands

import actorjobs as aj
from actorjobs._brokers.rabbitmq.notifications import MESSAGE_TYPE
from tests.brokers.pools import notifier_of
from tests.brokers.topologies import forget
from tests.faults.app import Work
from tests.faults.bench import Bench, until

FOREIGN: dict[str, tuple[bytes, dict[str, Any]]] = {
    "empty": (b"", {}),
    "bytes": (b"\x00\xff\xfe", {"content_type": "text/plain", "message_id": "\x01"}),
    "large": (b"x" * 3_000_000, {}),
    "headers": (b"1", {"headers": {"bytes": bytearray(b"\xff\x00"), "nested": {"a": [1, None]}, "x-death": []}}),
    "another type": (b"1", {"message_type": "invoice"}),
    "our type without a number": (b"-1", {"message_type": MESSAGE_TYPE}),
    "our type with too long a number": (b"9" * 5000, {"message_type": MESSAGE_TYPE}),
}


async def test_foreign_messages_are_acknowledged_and_ignored(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    worker = await bench.worker(at_once=2)
    async with bench.channel() as channel:
        for body, properties in FOREIGN.values():
            given = commands.Basic.Properties(**properties)
            await channel.basic_publish(body, routing_key=bench.work_queue, properties=given)
        await until(lambda: notifier_of(worker).stats.notifications["foreign"] == len(FOREIGN))
        assert "a message that is not ours" in caplog.text
        await bench.notifies(worker)
        await worker.close()  # what is not acknowledged goes back into the queue
        left = [await channel.basic_get(bench.work_queue) for _ in range(len(FOREIGN))]
    found = [one for one in left if isinstance(one.delivery, commands.Basic.GetOk)]
    assert {one.header.properties.message_type for one in found} <= {MESSAGE_TYPE}
    await bench.worker()
    await bench.judge(most_attempts=1)


@pytest.mark.long
@pytest.mark.parametrize("how", ["purged", "deleted", "all deleted"])
async def test_queues_may_be_purged_or_deleted_while_workers_run(bench: Bench, how: str) -> None:
    worker = await bench.worker(at_once=2)
    await bench.dispatch_many(100, Work(seconds=0.02))
    later = [await bench.dispatch(via=worker, delay=2) for _ in range(20)]
    if how == "all deleted":
        await forget(bench.broker, bench.namespace)
    else:
        async with bench.channel() as channel:
            await (channel.queue_purge if how == "purged" else channel.queue_delete)(bench.work_queue)
    await bench.started(later)
    await bench.all_over()
    await bench.notifies(worker)
    await bench.judge(most_attempts=1)


async def test_runs_start_while_another_connection_has_locked_the_queue(bench: Bench) -> None:
    async with bench.channel() as channel:
        await channel.queue_declare(bench.work_queue, exclusive=True)
        worker = await bench.worker()
        await bench.started([await bench.dispatch()])
        assert "RESOURCE_LOCKED" in str(worker.health)
    await bench.notifies(worker)
    await bench.judge(most_attempts=1)


@pytest.mark.long
async def test_a_full_worker_keeps_nothing_from_an_idle_one(bench: Bench) -> None:
    full = await bench.worker(at_once=2)
    for _ in range(50):  # runs so short that a worker claims more than it has slots
        await bench.dispatch()
    await bench.all_over()
    long = [await bench.dispatch(Work(seconds=30)) for _ in range(2)]
    await bench.started(long)
    waiting = await bench.dispatch_many(20)
    idle = await bench.worker(at_once=2)
    await bench.started(waiting)
    for _ in range(10):
        await bench.started([await bench.dispatch()])
    assert {(await bench.client.runs.get(run_id)).state for run_id in long} == {aj.RunState.RUNNING}
    await bench.judge(most_attempts=1)
    assert full.is_open
    assert idle.is_open
