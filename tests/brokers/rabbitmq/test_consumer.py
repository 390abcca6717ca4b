"""The consumer's acknowledgments, wake-ups, and prefetch count, on a recording broker."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic, Channel

from tests.brokers.harness import (
    CONCURRENCY,
    WORK,
    Worker,
    announced,
    attempt,
    job,
    notification,
    notifications,
    states,
)
from tests.brokers.recording import PRECONDITION_FAILED, RecordingBroker
from tests.brokers.virtual_time import settle

# Notifications


async def test_notification_wakes_the_pool(worker: Worker) -> None:
    waiting = await worker.wait()
    assert not waiting.done()
    await worker.receive(notification())
    assert waiting.done()


async def test_each_attempt_that_ends_acknowledges_the_oldest_message(worker: Worker, rabbit: RecordingBroker) -> None:
    messages = await worker.receive(*notifications(4))
    assert states(messages) == ["held"] * 4

    await worker.end_attempts(1)
    assert states(messages) == ["acknowledged", "held", "held", "held"]

    await worker.end_attempts(2)
    assert states(messages) == ["acknowledged", "acknowledged", "acknowledged", "held"]
    assert len(rabbit.sent(Basic.Ack)) == 2
    assert rabbit.published == []


async def test_idle_pool_holds_one_message_per_run_in_flight(worker: Worker) -> None:
    messages = await worker.receive(*notifications(4))
    worker.start_runs(2)
    await worker.wait()
    assert states(messages) == ["acknowledged", "acknowledged", "held", "held"]

    await worker.end_attempts(1)
    assert states(messages) == ["acknowledged", "acknowledged", "acknowledged", "held"]


async def test_messages_are_held_while_runs_may_be_waiting(worker: Worker) -> None:
    messages = await worker.receive(*notifications(2))
    await worker.wait(is_drained=False)
    assert states(messages) == ["held", "held"]


async def test_attempt_that_ends_in_an_idle_pool_does_not_take_the_next_message(worker: Worker) -> None:
    worker.start_runs(1)
    await worker.wait()
    await worker.end_attempts(1)
    assert states(await worker.receive(notification())) == ["held"]


async def test_attempts_count_again_once_an_idle_pool_has_woken(worker: Worker) -> None:
    await worker.wait()
    messages = await worker.receive(notification())
    await worker.end_attempts(1)
    assert states(messages) == ["acknowledged"]


async def test_acknowledgment_carries_over_until_the_queue_is_empty_for_a_tick(worker: Worker) -> None:
    await worker.end_attempts(3)
    assert states(await worker.receive(notification())) == ["acknowledged"]

    await asyncio.sleep(1)
    assert states(await worker.receive(notification())) == ["acknowledged"]

    await asyncio.sleep(2)
    assert states(await worker.receive(notification())) == ["held"]


async def test_acknowledgment_carries_over_while_the_prefetch_window_is_full(worker: Worker) -> None:
    worker.can_commit.clear()
    messages = await worker.receive(job("a"), *notifications(CONCURRENCY - 1))
    await worker.end_attempts(1)
    await asyncio.sleep(2)
    worker.can_commit.set()
    await settle()
    assert states(messages) == ["acknowledged", "held", "held", "held"]


async def test_message_is_replaced_before_the_consumer_timeout(
    worker: Worker, rabbit: RecordingBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.ledger.MAX_HOLD_SECONDS", 2.5)
    messages = await worker.receive(notification("old"))
    await asyncio.sleep(2)
    assert states(messages) == ["held"]

    await asyncio.sleep(1)
    assert states(messages) == ["acknowledged"]
    assert announced(rabbit.published_to(WORK)) == [("old", 1)]


# Job messages


async def test_job_message_is_acknowledged_only_after_it_is_recorded(worker: Worker) -> None:
    worker.can_commit.clear()
    messages = await worker.receive(job())
    await worker.end_attempts(1)
    await worker.stay_idle()
    await asyncio.sleep(2)
    assert states(messages) == ["held"]

    worker.can_commit.set()
    await settle()
    assert states(messages) == ["acknowledged"]
    assert len(worker.recorded) == 1


async def test_no_acknowledgment_passes_an_unrecorded_job(worker: Worker) -> None:
    worker.can_commit.clear()
    messages = await worker.receive(notification(), job(), notification())
    await worker.end_attempts(3)
    assert states(messages) == ["acknowledged", "held", "held"]

    worker.can_commit.set()
    await settle()
    assert states(messages) == ["acknowledged"] * 3


async def test_job_without_an_id_is_acknowledged_alone_and_gets_a_notification(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    messages = await worker.receive(notification(), job())
    [(queue, recorded)] = worker.recorded
    assert queue == "work"
    assert states(messages) == ["held", "acknowledged"]
    assert announced(rabbit.published_to(WORK)) == [(recorded.run_id, 1)]


async def test_job_with_an_id_becomes_the_notification_of_its_due_run(worker: Worker, rabbit: RecordingBroker) -> None:
    messages = await worker.receive(job("a"))
    assert states(messages) == ["held"]
    assert rabbit.published == []

    await worker.end_attempts(1)
    assert states(messages) == ["acknowledged"]


async def test_job_whose_run_is_delayed_is_acknowledged_immediately(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.run_delay = 0.25
    messages = await worker.receive(job("a"))
    assert states(messages) == ["acknowledged"]
    assert announced(rabbit.published) == [("a", 1)]


async def test_acknowledged_job_message_does_not_stand_for_its_run_later(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    worker.run_delay = 0.25
    await worker.receive(job("a"))
    worker.notifier.notify("work", [attempt("a")])
    await settle()
    assert announced(rabbit.published_to(WORK)) == [("a", 1)]


async def test_only_the_first_of_two_messages_for_a_run_stays_held(worker: Worker) -> None:
    worker.can_commit.clear()
    messages = await worker.receive(job("a"), job("a"))
    worker.can_commit.set()
    await settle()
    assert states(messages) == ["held", "acknowledged"]


async def test_rejected_message_is_not_held_for_a_run_with_its_id(worker: Worker) -> None:
    worker.can_commit.clear()
    worker.record_errors[b"invalid"] = ValueError()
    messages = await worker.receive(job("a", body=b"invalid"))
    worker.notifier.notify("work", [attempt("a")])
    worker.can_commit.set()
    await settle()
    assert states(messages) == ["acknowledged"]


async def test_job_message_wakes_the_pool_once_it_is_recorded(worker: Worker) -> None:
    worker.run_delay = 60
    worker.can_commit.clear()
    waiting = await worker.wait()
    await worker.receive(job())
    assert not waiting.done()

    worker.can_commit.set()
    await settle()
    assert waiting.done()


# Channels


async def test_delivery_that_the_driver_has_dropped_is_requeued(worker: Worker, rabbit: RecordingBroker) -> None:
    dropped = job()
    await worker.end_attempts(2)
    rabbit.consuming_channel(WORK).deliver(dropped, "canceled-consumer")
    messages = await worker.receive(notification(), notification())
    assert states([dropped, *messages]) == ["requeued"] * 3
    assert rabbit.prefetch_counts(WORK) == [CONCURRENCY]


@pytest.mark.parametrize("failure", ["closed channel", "canceled consumer", "lost connection"])
async def test_consuming_resumes_with_new_tags_and_counts(
    failure: str, worker: Worker, rabbit: RecordingBroker
) -> None:
    worker.can_commit.clear()
    before = await worker.receive(job("a"), notification())
    await worker.end_attempts(1)
    channel = rabbit.consuming_channel(WORK)
    if failure == "closed channel":
        channel.close(PRECONDITION_FAILED, "PRECONDITION_FAILED - delivery acknowledgement timed out")
    elif failure == "canceled consumer":
        channel.cancel_consumers()
    else:
        channel.link.close()
    await asyncio.sleep(0.25)
    worker.can_commit.set()

    after = await worker.receive(*notifications(2))
    assert states(before) == ["requeued", "requeued"]
    assert states(after) == ["held", "held"]

    await worker.end_attempts(1)
    assert states(after) == ["acknowledged", "held"]
    assert len(rabbit.links) == (3 if failure == "lost connection" else 2)


async def test_late_events_of_an_abandoned_channel_do_not_affect_its_successor(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    old_channel = rabbit.consuming_channel(WORK)
    [consumer_tag] = old_channel.consumers
    worker.can_commit.clear()
    slow = await worker.receive(job())
    rabbit.ignored.add(Channel.Close)
    old_channel.deliver(job(), "canceled-consumer")
    old_channel.deliver(notification(), consumer_tag)
    await asyncio.sleep(2.1)
    rabbit.ignored.clear()

    late = job()
    old_channel.deliver(late, consumer_tag)
    old_channel.cancel_consumers()
    worker.can_commit.set()
    current = await worker.receive(notification())
    assert states([*slow, late, *current]) == ["acknowledged", "held", "held"]
    assert len(worker.recorded) == 1


# The prefetch count


async def test_consumer_prefetches_one_message_per_slot(worker: Worker, rabbit: RecordingBroker) -> None:
    await asyncio.sleep(2)
    [consume] = [frame for frame in rabbit.sent(Basic.Consume) if frame.queue == WORK]
    assert not consume.no_ack
    assert rabbit.prefetch_counts(WORK) == [CONCURRENCY]


@pytest.mark.parametrize(("concurrency", "prefetch"), [(4, 200), (100, 300)])
async def test_fast_pool_prefetches_more_until_it_slows_down(
    concurrency: int, prefetch: int, worker: Worker, rabbit: RecordingBroker
) -> None:
    worker.load.concurrency = concurrency
    await worker.speed_up()
    assert rabbit.prefetch_counts(WORK) == [prefetch]

    await asyncio.sleep(1)
    assert rabbit.prefetch_counts(WORK) == [prefetch]

    await asyncio.sleep(1)
    assert rabbit.prefetch_counts(WORK) == [concurrency]


async def test_new_consumer_starts_before_the_old_one_is_canceled(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.load.concurrency = 6
    await asyncio.sleep(1)
    _membership, *frames = [frame for frame in rabbit.requests if isinstance(frame, Basic.Consume | Basic.Cancel)]
    assert [frame.name for frame in frames] == ["Basic.Consume", "Basic.Consume", "Basic.Cancel"]
    assert rabbit.prefetch_counts(WORK) == [6]


async def test_messages_of_a_canceled_consumer_are_replaced(worker: Worker, rabbit: RecordingBroker) -> None:
    old = await worker.receive(notification("old"))
    worker.load.concurrency = 6
    await asyncio.sleep(1)
    new = await worker.receive(notification("new"))
    assert states([*old, *new]) == ["acknowledged", "held"]
    assert announced(rabbit.published_to(WORK)) == [("old", 1)]


async def test_paused_queue_is_drained_except_for_its_running_runs(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.start_runs(1)
    worker.load.is_paused = True
    await asyncio.sleep(1)
    assert rabbit.prefetch_counts(WORK) == [200]
    assert rabbit.published == []

    messages = await worker.receive(notification(), job("a"), notification())
    assert states(messages) == ["acknowledged", "acknowledged", "held"]
    assert len(worker.recorded) == 1
    assert rabbit.published == []


async def test_draining_keeps_half_of_the_prefetch_window_free(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.consumer.FAST_PREFETCH", 12)
    worker.start_runs(20)
    worker.load.is_paused = True
    await asyncio.sleep(1)
    messages = await worker.receive(*notifications(15))
    assert states(messages) == ["acknowledged"] * 9 + ["held"] * 6


# Stopping


async def test_stopping_pool_returns_the_messages_of_waiting_runs(worker: Worker, rabbit: RecordingBroker) -> None:
    messages = await worker.receive(*notifications(3))
    worker.start_runs(1)
    worker.load.is_stopping = True
    stopping = await worker.spawn(worker.notifier.stop_listening())
    assert rabbit.prefetch_counts(WORK) == []
    assert states(messages) == ["acknowledged", "acknowledged", "held"]
    assert announced(rabbit.published_to(WORK)) == [("run-0", 1), ("run-1", 1)]
    assert not stopping.done()

    await worker.end_attempts(1)
    assert states(messages) == ["acknowledged"] * 3
    assert len(rabbit.sent(Basic.Cancel)) == 1
    assert stopping.done()


async def test_stopping_pool_drops_the_surplus_of_a_paused_queue(worker: Worker, rabbit: RecordingBroker) -> None:
    messages = await worker.receive(*notifications(2))
    worker.start_runs(1)
    worker.load.is_paused = True
    worker.load.is_stopping = True
    await asyncio.sleep(1)
    assert rabbit.prefetch_counts(WORK) == []
    assert states(messages) == ["acknowledged", "held"]
    assert rabbit.published == []


async def test_stopping_requeues_a_job_that_is_not_recorded_in_time(worker: Worker) -> None:
    worker.can_commit.clear()
    messages = await worker.receive(job("a"))
    worker.load.is_stopping = True
    stopping = await worker.spawn(worker.notifier.stop_listening())
    await asyncio.sleep(1.9)
    assert not stopping.done()

    await asyncio.sleep(0.2)
    assert stopping.done()
    assert states(messages) == ["requeued"]


async def test_stopping_does_not_wait_for_the_messages_of_a_lost_channel(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    await worker.receive(notification())
    rabbit.link("consume").close()
    await settle()
    stopping = await worker.spawn(worker.notifier.stop_listening())
    assert stopping.done()


# Runs that started without a message


async def test_running_run_without_a_message_gets_one(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.running.append(attempt("elsewhere", "other"))
    worker.start_runs(3)
    await worker.receive(notification("run-0"), notification("unrelated"))
    await asyncio.sleep(1)
    assert rabbit.published == []  # The queue may have more messages.

    await asyncio.sleep(1)
    assert announced(rabbit.published) == [("run-1", 0)]


async def test_messages_for_running_runs_fit_the_prefetch_window(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.start_runs(CONCURRENCY + 2)
    await asyncio.sleep(1)
    assert len(rabbit.published_to(WORK)) == CONCURRENCY


async def test_no_message_is_published_while_enough_are_held(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.start_runs(2)
    await worker.receive(notification("a"), notification("b"), notification("c"))
    await asyncio.sleep(2)
    assert rabbit.published == []


async def test_messages_for_running_runs_do_not_pile_up_behind_an_alarm(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    worker.start_runs(1)
    rabbit.link("publish").block()
    await asyncio.sleep(3.1)
    rabbit.link("publish").unblock()
    await asyncio.sleep(0.3)
    assert announced(rabbit.published) == [("run-0", 0)]


# Forwarding


@pytest.mark.parametrize(("runs", "forwarded"), [(4, []), (5, [("a", 1)]), (1000, [("a", 400)])])
async def test_idle_pool_forwards_the_shared_runs_that_exceed_its_slots(
    runs: int, forwarded: list[tuple[str, int]], worker: Worker, rabbit: RecordingBroker
) -> None:
    await worker.wait()
    await worker.receive(notification("a", runs=runs))
    assert announced(rabbit.published) == forwarded


async def test_working_pool_does_not_forward_a_shared_notification(worker: Worker, rabbit: RecordingBroker) -> None:
    await worker.receive(notification("a", runs=10))
    assert rabbit.published == []


async def test_full_pool_forwards_the_message_of_a_new_run(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.start_runs(CONCURRENCY)
    await worker.wait()
    await worker.receive(notification("new"), notification("run-0"), notification("probe", runs=0), job("published"))
    assert announced(rabbit.published) == [("new", 1), ("published", 1)]


async def test_idle_pool_forwards_a_shared_notification_only_once(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.start_runs(CONCURRENCY)
    await worker.wait()
    await worker.receive(notification("a", runs=10))
    assert announced(rabbit.published) == [("a", 6)]


async def test_full_pool_does_not_forward_its_backlog(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.start_runs(CONCURRENCY)
    messages = await worker.receive(*(notification("waiting") for _ in range(CONCURRENCY + 2)))
    worker.load.busy += 2
    await worker.end_attempts(2)
    assert states(messages) == ["acknowledged"] * 2 + ["held"] * CONCURRENCY
    assert rabbit.published == []


async def test_message_that_follows_an_empty_queue_is_not_backlog(worker: Worker, rabbit: RecordingBroker) -> None:
    await asyncio.sleep(1)
    worker.start_runs(CONCURRENCY)
    await worker.receive(notification("first"))
    worker.load.busy += 1
    await worker.end_attempts(1)
    await worker.receive(notification("backlog"), notification("second"))
    assert announced(rabbit.published) == [("first", 1), ("second", 1)]


async def test_dropping_a_surplus_does_not_make_the_next_message_backlog(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    await worker.receive(notification("stale"))
    await worker.wait()
    worker.start_runs(CONCURRENCY)
    await worker.receive(notification("new"))
    assert announced(rabbit.published) == [("new", 1)]


async def test_fast_pool_keeps_the_messages_of_new_runs(worker: Worker, rabbit: RecordingBroker) -> None:
    await worker.speed_up()
    worker.start_runs(CONCURRENCY)
    await worker.wait()
    await worker.receive(notification("new"))
    assert rabbit.published == []
