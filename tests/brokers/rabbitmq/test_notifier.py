"""The RabbitMQ notifier's startup, shutdown, recovery, and reports, on a recording broker."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from pamqp.commands import Basic, Channel, Connection, Queue

import actorjobs as aj
from actorjobs._brokers.depth import BrokerDepth
from actorjobs._brokers.notifier import DELETION_COMPONENT, BrokerInfo
from actorjobs._brokers.rabbitmq.cleanup import EXPIRING
from actorjobs._brokers.rabbitmq.consumer import QueueConsumer
from actorjobs._brokers.rabbitmq.notifications import Publisher
from actorjobs._brokers.rabbitmq.notifier import DELETED
from actorjobs._brokers.rabbitmq.policies import FULL
from actorjobs._store.records import PollResult
from actorjobs.errors import BrokerUnavailable, TopologyMismatch
from tests.brokers.harness import (
    CONCURRENCY,
    OTHER,
    REJECTED,
    TOPOLOGY,
    URL,
    WORK,
    Worker,
    announced,
    attempt,
    attempts,
    dead_lettered,
    job,
    notification,
    notifications,
    states,
)
from tests.brokers.recording import (
    ACCESS_REFUSED,
    NOT_ALLOWED,
    NOT_FOUND,
    PRECONDITION_FAILED,
    VERSION,
    RecordingBroker,
)
from tests.brokers.virtual_time import settle
from tests.support.waiting import until

MakeWorker = Callable[..., Worker]

QUEUE_LIMIT = "queue limit in vhost '/' (5) is reached"
REFUSED = ConnectionRefusedError("Connection refused")


def declared_queues(rabbit: RecordingBroker) -> list[str]:
    return [
        frame.queue for frame in rabbit.sent(Queue.Declare) if frame.queue != TOPOLOGY.workers and not frame.passive
    ]


# Starting and stopping


async def test_client_has_only_a_publishing_connection(make_worker: MakeWorker, rabbit: RecordingBroker) -> None:
    client = make_worker()
    assert (client.notifier.connection, client.notifier.stats.is_connected) == (None, False)

    await client.start()
    assert rabbit.links == [rabbit.link("publish")]
    assert declared_queues(rabbit) == [REJECTED, TOPOLOGY.delay(0)]
    assert client.notifier.stats.is_connected
    assert client.notifier.connection is not None


async def test_worker_declares_and_consumes_each_queue_on_a_second_connection(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    worker = make_worker()
    await worker.start("work", "other")
    assert [name for name in declared_queues(rabbit) if name in (WORK, OTHER)] == [WORK, OTHER]
    assert (rabbit.prefetch_counts(WORK), rabbit.prefetch_counts(OTHER)) == ([CONCURRENCY], [1])
    assert rabbit.consuming_channel(WORK).link is rabbit.link("consume")
    assert worker.store.is_listening

    rabbit.put(OTHER, job())
    await worker.receive(*notifications(2))
    assert [queue for queue, _ in worker.recorded] == ["other"]
    assert worker.notifier.stats.notifications["received"] == 2


async def test_stop_listening_leaves_only_the_publishing_connection(worker: Worker, rabbit: RecordingBroker) -> None:
    await worker.notifier.stop_listening()
    assert rabbit.open_links == [rabbit.link("publish")]
    assert not worker.store.is_listening


@pytest.mark.parametrize(
    ("queue", "code", "settings"),
    [
        (WORK, PRECONDITION_FAILED, {"broker_on_mismatch": "error"}),
        (WORK, NOT_FOUND, {"broker_declare": False}),
        (REJECTED, ACCESS_REFUSED, {}),
    ],
)
async def test_unusable_queue_fails_the_start_of_a_worker(
    queue: str, code: int, settings: dict[str, object], make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, queue, code)
    worker = make_worker(**settings)
    with pytest.raises(TopologyMismatch):
        await worker.notifier.listen(["work"], worker.record)
    await asyncio.sleep(1)
    assert len(rabbit.links) == 1
    assert not worker.store.is_listening


async def test_worker_can_start_without_declaring(make_worker: MakeWorker, rabbit: RecordingBroker) -> None:
    await make_worker(broker_declare=False).start("work")
    assert declared_queues(rabbit) == []


async def test_close_sends_the_notifications_of_a_client_that_has_just_opened(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    notifier = make_worker().notifier
    await notifier.open()
    notifier.notify("work", attempts(2))
    await notifier.close()
    assert announced(rabbit.published) == [("run-0", 1), ("run-1", 1)]
    assert rabbit.open_links == []


@pytest.mark.parametrize(
    ("failure", "seconds"), [("down", 0), ("wrong password", 0), ("mismatch", 0), ("alarm", 0), ("no response", 5)]
)
async def test_close_waits_only_while_notifications_can_be_sent(
    failure: str, seconds: float, make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    if failure == "down":
        rabbit.connect_errors["rabbit"] = REFUSED
    elif failure == "wrong password":
        rabbit.handshake_refusals[Connection.StartOk] = (ACCESS_REFUSED, "refused")
    elif failure == "mismatch":
        rabbit.refuse(Queue.Declare, REJECTED, ACCESS_REFUSED)
    elif failure == "no response":
        rabbit.ignored.add(Channel.Open)
    client = make_worker()
    await client.start()
    if failure == "alarm":
        rabbit.link("publish").block()
    client.notifier.notify("work", attempts(1))
    await settle()

    started_at = time.monotonic()
    assert await client.notifier.depths(["work"]) == {}
    assert time.monotonic() - started_at == pytest.approx(min(seconds, 3))

    started_at = time.monotonic()
    await client.notifier.close()
    assert time.monotonic() - started_at == pytest.approx(seconds)


# Waking the pool


async def test_dispatch_in_this_process_wakes_the_pool_without_a_round_trip(worker: Worker) -> None:
    waiting = await worker.wait()
    worker.notifier.notify("work", attempts(1))
    await settle()
    assert waiting.done()


async def test_short_delay_wakes_the_pool_when_it_has_elapsed(worker: Worker) -> None:
    waiting = await worker.wait()
    worker.notifier.notify("work", attempts(1), delay=0.5)
    await asyncio.sleep(0.49)
    assert not waiting.done()
    await asyncio.sleep(0.02)
    assert waiting.done()


async def test_reconnect_wakes_the_pool(worker: Worker, rabbit: RecordingBroker) -> None:
    waiting = await worker.wait()
    rabbit.link("consume").close()
    await settle()
    assert not waiting.done()
    await asyncio.sleep(0.2)
    assert waiting.done()


def report_due(worker: Worker, seconds: float) -> None:
    poll = PollResult(
        due={"work": seconds}, limited=set(), queues={}, limits={}, cancel={}, sweeps=set(), is_dead=False
    )
    worker.notifier.record_poll(poll)


@pytest.mark.parametrize(("timeout", "seconds"), [(None, 0.05), (0.5, 0.05), (0.02, 0.02)])
async def test_pool_that_lost_overdue_runs_to_other_workers_keeps_its_messages_and_claims_again(
    timeout: float | None, seconds: float, worker: Worker
) -> None:
    report_due(worker, -1.0)
    messages = await worker.receive(*notifications(2))
    worker.start_runs(1)
    waiting = await worker.wait(timeout=timeout)
    await asyncio.sleep(seconds - 0.01)
    assert not waiting.done()

    await asyncio.sleep(0.01)
    assert waiting.done()
    assert states(messages) == ["held", "held"]


async def test_overdue_runs_count_as_unclaimable_after_a_second_without_a_claim(worker: Worker) -> None:
    report_due(worker, -1.0)
    messages = await worker.receive(*notifications(2))
    worker.start_runs(1)
    await worker.stay_idle()
    await asyncio.sleep(0.9)
    assert states(messages) == ["held", "held"]

    await asyncio.sleep(0.2)
    assert states(messages) == ["acknowledged", "held"]


async def test_pool_that_is_not_drained_waits_for_its_own_timeout(worker: Worker) -> None:
    report_due(worker, -1.0)
    await settle()
    worker.start_runs(1)
    waiting = await worker.wait(is_drained=False, timeout=0.5)
    await asyncio.sleep(0.4)
    assert not waiting.done()
    await asyncio.sleep(0.1)
    assert waiting.done()


async def test_only_runs_without_a_job_message_get_a_notification(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.can_commit.clear()
    await worker.receive(job("b"))
    worker.notifier.notify("work", [attempt("a"), attempt("b"), attempt("c")])
    await settle()
    assert announced(rabbit.published) == [("a", 1), ("c", 1)]


async def test_store_notifies_no_run_that_this_worker_holds_and_can_perform(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A worker that only consumes has never declared the queue for its publisher.
    monkeypatch.setattr(Publisher, "is_ready", lambda *_: False)
    worker.can_commit.clear()
    await worker.receive(job("a"), job("b"), job("d"))
    worker.notifier.notify("work", [attempt("a")])
    worker.notifier.notify("work", [attempt("b"), attempt("c")])
    assert worker.store.notified == [("work", 1)]

    worker.notifier.listener = replace(worker.notifier.listener, has_job=lambda _job: False)
    worker.notifier.notify("work", [attempt("d")])
    assert worker.store.notified == [("work", 1)] * 2


# Recovering


async def test_worker_starts_without_the_broker_and_connects_later(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.connect_errors["rabbit"] = REFUSED
    worker = make_worker()
    await worker.start("work")
    worker.store.listener_error = "The store is down."
    assert set(worker.notifier.health) == {"broker publish", "broker consume", "notifications"}
    assert set(worker.notifier.local_errors) == set(worker.notifier.health)
    assert "Unavailable for" not in str(worker.notifier.local_errors)  # Each change of the text is a write.

    worker.store.listener_error = None
    rabbit.connect_errors.clear()
    await asyncio.sleep(0.2)
    assert worker.notifier.health == {}
    assert rabbit.prefetch_counts(WORK) == [CONCURRENCY]


async def test_connection_limit_is_a_local_error_without_a_duration(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.handshake_refusals[Connection.Open] = (NOT_ALLOWED, "connection limit (1) is reached")
    worker = make_worker()
    await worker.start("work")
    error = "rabbit:5672: connection limit (1) is reached"
    assert worker.notifier.local_errors == {"broker publish": error, "broker consume": error}


@pytest.mark.parametrize(("code", "seconds"), [(NOT_FOUND, 0.5), (ACCESS_REFUSED, 10)])
async def test_queue_that_cannot_be_consumed_is_declared_again_and_spares_the_others(
    code: int, seconds: float, make_worker: MakeWorker, rabbit: RecordingBroker, caplog: pytest.LogCaptureFixture
) -> None:
    rabbit.refuse(Basic.Consume, WORK, code)
    worker = make_worker()
    await worker.start("work", "other")
    await asyncio.sleep(seconds)
    assert worker.notifier.health == {"queue work": "Cannot consume from RabbitMQ: refused"}
    assert caplog.text.count("Queue work: Cannot consume") == 1
    assert rabbit.prefetch_counts(OTHER) == [1]

    rabbit.refusals.clear()
    rabbit.requests.clear()
    await asyncio.sleep(seconds - 0.1)
    assert rabbit.prefetch_counts(WORK) == []

    await asyncio.sleep(0.1)
    assert declared_queues(rabbit) == [REJECTED, TOPOLOGY.delay(0), WORK]
    assert rabbit.prefetch_counts(WORK) == [CONCURRENCY]
    assert worker.notifier.health == {}
    assert len(rabbit.links) == 2


async def test_queue_limit_affects_only_the_queue_that_has_no_room(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, WORK, PRECONDITION_FAILED, QUEUE_LIMIT)
    worker = make_worker()
    await worker.start("work", "other")
    assert worker.notifier.local_errors == {"queue work": f"Cannot consume from RabbitMQ: {QUEUE_LIMIT}"}
    assert (rabbit.prefetch_counts(WORK), rabbit.prefetch_counts(OTHER)) == ([], [1])

    rabbit.refusals.clear()
    await asyncio.sleep(9.9)
    assert rabbit.prefetch_counts(WORK) == []
    await asyncio.sleep(0.1)
    assert rabbit.prefetch_counts(WORK) == [CONCURRENCY]


async def test_unusable_queues_do_not_stop_a_running_worker(make_worker: MakeWorker, rabbit: RecordingBroker) -> None:
    worker = make_worker()
    await worker.start("work", "other")
    rabbit.refuse(Queue.Declare, REJECTED, ACCESS_REFUSED)
    rabbit.refuse(Queue.Declare, WORK, ACCESS_REFUSED)
    rabbit.link("consume").close()
    await asyncio.sleep(0.25)
    assert list(worker.notifier.health) == ["queue work"]
    assert (rabbit.prefetch_counts(WORK), rabbit.prefetch_counts(OTHER)) == ([], [1])

    del rabbit.refusals[Queue.Declare, WORK]
    await asyncio.sleep(10)
    assert rabbit.prefetch_counts(WORK) == [CONCURRENCY]


async def test_unanswered_request_replaces_the_consuming_connection(worker: Worker, rabbit: RecordingBroker) -> None:
    link = rabbit.link("consume")
    rabbit.ignored.add(Basic.Qos)
    worker.load.concurrency = 6
    await asyncio.sleep(2)
    rabbit.ignored.clear()
    await asyncio.sleep(12)
    assert rabbit.link("consume") is not link
    assert rabbit.prefetch_counts(WORK) == [6]


async def test_unresponsive_queue_stays_unhealthy_across_reconnects(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, TOPOLOGY.workers, ACCESS_REFUSED)  # Otherwise, that queue would time out too.
    rabbit.ignored.add(Basic.Consume)
    worker = make_worker()
    await worker.start("work")
    link = rabbit.link("consume")
    await asyncio.sleep(15)
    assert rabbit.link("consume") is not link
    assert worker.notifier.health == {
        "queue work": "Cannot consume from RabbitMQ: The broker did not respond within 10 s."
    }

    rabbit.ignored.clear()
    await asyncio.sleep(15)
    assert worker.notifier.health == {}


async def test_lost_connection_is_not_an_error_of_the_queue(
    make_worker: MakeWorker, rabbit: RecordingBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_before_the_session_does(_consumer: QueueConsumer, connection: Any) -> None:
        with suppress(Exception):
            await connection.lost
        raise BrokerUnavailable("The connection to the broker was lost.")

    monkeypatch.setattr(QueueConsumer, "consume", fail_before_the_session_does)
    worker = make_worker()
    await worker.start("work")
    rabbit.connect_errors["rabbit"] = REFUSED
    rabbit.link("consume").close()
    await asyncio.sleep(1)
    assert list(worker.notifier.health) == ["broker consume"]


@pytest.mark.parametrize(("code", "text"), [(ACCESS_REFUSED, "refused"), (PRECONDITION_FAILED, QUEUE_LIMIT)])
async def test_shared_queues_are_declared_every_30_seconds_even_after_a_failure(
    code: int, text: str, worker: Worker, rabbit: RecordingBroker
) -> None:
    await worker.stay_idle()
    rabbit.refuse(Queue.Declare, REJECTED, code, text)
    await asyncio.sleep(30)
    rabbit.refusals.clear()
    rabbit.requests.clear()
    await asyncio.sleep(29.9)
    assert declared_queues(rabbit) == []

    await asyncio.sleep(0.1)
    assert declared_queues(rabbit) == [REJECTED, TOPOLOGY.delay(0)]
    assert len(rabbit.links) == 2


async def test_deleted_delay_queue_is_reported_for_a_while(
    worker: Worker, rabbit: RecordingBroker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.notifier.DELETION_REPORT_SECONDS", 100)
    await worker.stay_idle()
    await asyncio.sleep(30.1)
    assert worker.notifier.health == {}

    rabbit.refuse(Queue.Declare, TOPOLOGY.delay(0), NOT_FOUND)
    await asyncio.sleep(30)
    rabbit.refusals.clear()
    await asyncio.sleep(99)
    assert worker.notifier.local_errors == {DELETION_COMPONENT: DELETED}
    assert caplog.text.count(DELETED) == 1

    await asyncio.sleep(1)
    assert worker.notifier.health == {}


async def test_delay_queue_that_never_existed_is_not_reported_as_deleted(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.connect_errors["rabbit"] = REFUSED
    rabbit.refuse(Queue.Declare, TOPOLOGY.delay(0), NOT_FOUND)
    worker = make_worker(broker_declare=False)
    await worker.start("work")
    rabbit.connect_errors.clear()
    await asyncio.sleep(100)
    assert rabbit.prefetch_counts(WORK)
    assert DELETION_COMPONENT not in worker.notifier.health


# Reports


async def test_depths_wait_for_the_first_connection_and_use_the_names_of_job_queues(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.depths[WORK] = 7
    notifier = make_worker().notifier
    await notifier.open()
    assert await notifier.depths(["work"]) == {"work": BrokerDepth(messages=7, consumers=0)}


async def test_info_reports_the_differences_of_existing_queues_without_a_scan(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, WORK, PRECONDITION_FAILED, "invalid")
    rabbit.refuse(Queue.Declare, OTHER, NOT_FOUND)
    rabbit.put(REJECTED, job(), notification())
    assert await worker.notifier.info(["work", "other"]) == BrokerInfo(
        version=VERSION,
        differences=[f"queue {WORK}: invalid"],
        is_blocked=False,
        rejected_queue=REJECTED,
        rejected=2,
        policies={},
    )


async def test_info_finds_policies_by_scanning_and_by_probing_unconsumed_backlogs(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    queues = ["expiring", "full", "empty", "work"]
    rabbit.depths = {TOPOLOGY.work_queue(queue): 1 for queue in queues if queue != "empty"}
    rabbit.put(REJECTED, job(), dead_lettered(notification(), "expired", TOPOLOGY.work_queue("expiring")))
    rabbit.default_reply = "nack"
    info = await worker.notifier.info([], scan=True, probe=dict.fromkeys(queues, 1))
    assert info.policies == {"broker policy on queue expiring": EXPIRING, "broker policy on queue full": FULL}
    assert info.rejected == 1
    assert rabbit.depth(REJECTED) == 2


async def test_info_reports_no_policy_for_a_backlog_with_room(worker: Worker, rabbit: RecordingBroker) -> None:
    rabbit.depths[OTHER] = 1
    info = await worker.notifier.info([], scan=True, probe={"other": 1})
    assert (info.policies, info.rejected) == ({}, 0)


async def test_info_does_not_scan_during_an_alarm(worker: Worker, rabbit: RecordingBroker) -> None:
    inspecting = await worker.spawn(worker.notifier.info([], scan=True))
    rabbit.link("info").block()
    assert (await inspecting).is_blocked
    assert rabbit.sent(Basic.Get) == []


async def test_info_fails_if_the_broker_is_unreachable(make_worker: MakeWorker, rabbit: RecordingBroker) -> None:
    rabbit.connect_errors["rabbit"] = REFUSED
    client = make_worker()
    await client.start()
    with pytest.raises(BrokerUnavailable, match="Connection refused"):
        await client.notifier.info([])


async def test_info_reports_a_topology_that_the_client_cannot_use(
    make_worker: MakeWorker, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, REJECTED, NOT_FOUND)
    notifier = make_worker(broker_declare=False).notifier
    await notifier.open()
    info = await notifier.info([])
    assert info.differences == [f"queue {REJECTED} is missing"]
    assert list(notifier.health) == ["broker publish"]


# With a real pool and store


async def test_published_job_is_held_while_it_runs_and_its_retry_is_a_new_notification(
    sqlite_url: str, short_ladder: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    observed: list[str] = []

    @aj.job("brokers:flaky", queue="work", retry=aj.Retry(attempts=2, backoff=aj.Fixed(3600)))
    async def flaky() -> None:
        observed.append(rabbit.queues[WORK][0].state)
        raise ValueError

    rabbit = RecordingBroker()
    rabbit.stores_published = True
    monkeypatch.setattr(asyncio, "open_connection", rabbit.open_connection)
    async with aj.Producer(URL, namespace="shop"):
        handle = await flaky.dispatch()
    [message] = rabbit.queues[WORK]

    async with aj.Runtime(store=sqlite_url, broker=URL, namespace="shop", jobs=[flaky], queues={"work": 1}) as runtime:
        await until(lambda: message.state == "acknowledged" and rabbit.published_to("1.work"))
        run = await runtime.runs.get(handle.id)
    [retry] = rabbit.published_to("1.work")
    assert observed == ["held"]
    assert run.attempt == 1
    assert retry.properties.headers == {"actorjobs-job": flaky.name, "actorjobs-run-id": run.id, "actorjobs-attempt": 2}
