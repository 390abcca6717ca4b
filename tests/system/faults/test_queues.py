"""Manual changes to RabbitMQ queues, and the distribution of runs among workers."""

from __future__ import annotations

from typing import Any

import pytest
from pamqp import commands

import actorjobs as aj
from actorjobs._brokers.rabbitmq.notifications import MESSAGE_TYPE
from tests.brokers.pools import notifier_of
from tests.brokers.topologies import forget
from tests.system.faults.app import Work
from tests.system.faults.bench import Bench, until

UNREADABLE: dict[str, tuple[bytes, dict[str, Any]]] = {
    "empty": (b"", {}),
    "bytes": (b"\x00\xff\xfe", {"content_type": "text/plain", "message_id": "\x01"}),
    "large": (b"x" * 3_000_000, {}),
    "headers": (b"1", {"headers": {"bytes": bytearray(b"\xff\x00"), "nested": {"a": [1, None]}, "x-death": []}}),
    "another type": (b"{", {"message_type": "invoice"}),
    "notification type with a negative count": (b"-1", {"message_type": MESSAGE_TYPE}),
    "notification type with an oversized count": (b"9" * 5000, {"message_type": MESSAGE_TYPE}),
}


async def test_unreadable_messages_are_moved_to_the_rejected_queue(bench: Bench) -> None:
    worker = await bench.worker(concurrency=2)
    async with bench.channel() as channel:
        for body, properties in UNREADABLE.values():
            amqp_properties = commands.Basic.Properties(**properties)
            await channel.basic_publish(body, routing_key=bench.work_queue, properties=amqp_properties)
        await until(lambda: notifier_of(worker).stats.external_jobs["rejected"] == len(UNREADABLE))
        rejected = [await channel.basic_get(bench.topology.rejected, no_ack=True) for _ in range(len(UNREADABLE))]
        assert sorted(message.body for message in rejected) == sorted(body for body, _ in UNREADABLE.values())
        assert all("actorjobs-rejection-reason" in (message.header.properties.headers or {}) for message in rejected)
        await bench.wait_for_notification(worker)
        await worker.close()  # This requeues any unacknowledged messages.
        responses = [await channel.basic_get(bench.work_queue) for _ in range(len(UNREADABLE))]
    requeued = [message for message in responses if isinstance(message.delivery, commands.Basic.GetOk)]
    assert {message.header.properties.message_type for message in requeued} <= {MESSAGE_TYPE}
    await bench.worker()
    await bench.check_history(max_attempts=1)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["purged", "deleted", "all deleted"])
async def test_runs_continue_when_queues_are_purged_or_deleted(bench: Bench, fault: str) -> None:
    worker = await bench.worker(concurrency=2)
    await bench.dispatch_many(100, Work(seconds=0.02))
    later = [await bench.dispatch(via=worker, delay=2) for _ in range(20)]
    if fault == "all deleted":
        await forget(bench.broker, bench.namespace)
    else:
        async with bench.channel() as channel:
            await (channel.queue_purge if fault == "purged" else channel.queue_delete)(bench.work_queue)
    await bench.wait_until_started(later)
    await bench.wait_until_finished()
    await bench.wait_for_notification(worker)
    await bench.check_history(max_attempts=1)


async def test_runs_start_while_another_connection_has_locked_the_queue(bench: Bench) -> None:
    async with bench.channel() as channel:
        await channel.queue_declare(bench.work_queue, exclusive=True)
        worker = await bench.worker()
        await bench.wait_until_started([await bench.dispatch()])
        assert "RESOURCE_LOCKED" in str(worker.health)
    await bench.wait_for_notification(worker)
    await bench.check_history(max_attempts=1)


@pytest.mark.long
async def test_busy_worker_does_not_withhold_runs_from_idle_worker(bench: Bench) -> None:
    full = await bench.worker(concurrency=2)
    for _ in range(50):  # Short runs make the worker prefetch.
        await bench.dispatch()
    await bench.wait_until_finished()
    long = [await bench.dispatch(Work(seconds=30)) for _ in range(2)]
    await bench.wait_until_started(long)
    waiting = await bench.dispatch_many(20)
    idle = await bench.worker(concurrency=2)
    await bench.wait_until_started(waiting)
    for _ in range(10):
        await bench.wait_until_started([await bench.dispatch()])
    assert {(await bench.client.runs.get(run_id)).state for run_id in long} == {aj.RunState.RUNNING}
    await bench.check_history(max_attempts=1)
    assert full.is_open
    assert idle.is_open
