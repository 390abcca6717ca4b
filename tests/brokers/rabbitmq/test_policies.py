"""Restrictions of queues under a TTL or length policy, and the checks that find them."""

from __future__ import annotations

import asyncio

import pytest
from pamqp.commands import Basic

import actorjobs as aj
from actorjobs._brokers.rabbitmq.cleanup import EXPIRING, OVERFLOWING
from actorjobs._brokers.rabbitmq.connection import Connection
from actorjobs._brokers.rabbitmq.notifications import Notification
from actorjobs._brokers.rabbitmq.policies import FULL, PolicyMonitor
from actorjobs.errors import BrokerUnavailable
from tests.brokers.harness import (
    REJECTED,
    TOPOLOGY,
    WORK,
    attempt,
    dead_lettered,
    job,
    notification,
    notifications,
    states,
)
from tests.brokers.recording import RecordingBroker, Reply


@pytest.fixture
def monitor(recorded_connection: Connection, clock: aj.VirtualClock) -> PolicyMonitor:
    return PolicyMonitor(topology=TOPOLOGY, connection=lambda: recorded_connection, clock=clock)


async def assert_restricted_for(seconds: float, monitor: PolicyMonitor, clock: aj.VirtualClock) -> None:
    await clock.advance(seconds - 0.5)
    assert monitor.is_restricted("work")
    await clock.advance(0.5)
    assert not monitor.is_restricted("work")


async def scans_rejected(monitor: PolicyMonitor, rabbit: RecordingBroker) -> bool:
    rabbit.requests.clear()
    await monitor.clean_rejected()
    return bool(rabbit.sent(Basic.Get))


async def test_each_restriction_lasts_four_times_longer_up_to_an_hour(
    monitor: PolicyMonitor, clock: aj.VirtualClock
) -> None:
    for seconds in (60, 240, 960, 3600, 3600):
        monitor.restrict("work", FULL)
        monitor.restrict("work", EXPIRING)  # More evidence does not change a current restriction.
        assert monitor.causes == {"work": FULL}
        assert not monitor.is_restricted("other")
        await assert_restricted_for(seconds, monitor, clock)


async def test_expired_restriction_is_reported_for_30_seconds(monitor: PolicyMonitor, clock: aj.VirtualClock) -> None:
    monitor.restrict("work", FULL)
    await clock.advance(89.5)
    assert monitor.causes == {"work": FULL}
    await clock.advance(0.5)
    assert monitor.causes == {}


async def test_restriction_that_is_still_reported_is_not_logged_again(
    monitor: PolicyMonitor, clock: aj.VirtualClock, caplog: pytest.LogCaptureFixture
) -> None:
    monitor.restrict("work", FULL)
    await clock.advance(60)
    monitor.restrict("work", FULL)
    assert caplog.text.count(FULL) == 1


async def test_only_a_current_restriction_is_extended(monitor: PolicyMonitor, clock: aj.VirtualClock) -> None:
    monitor.restrict("work", FULL)
    await clock.advance(50)
    monitor.extend("work")
    await assert_restricted_for(60, monitor, clock)
    monitor.extend("work")
    assert not monitor.is_restricted("work")


@pytest.mark.parametrize(
    ("replies", "depth", "is_stored", "causes"),
    [
        pytest.param(["ack"], 1, True, {}, id="room"),
        pytest.param(["return"], 0, True, {}, id="deleted queue"),
        pytest.param(["nack", "ack"], 1, True, {}, id="brief failure"),
        pytest.param(["nack"], 0, False, {}, id="no leader"),
        pytest.param(["nack", "nack"], 1, False, {"work": FULL}, id="full"),
    ],
)
async def test_queue_is_full_if_it_has_messages_and_nacks_twice(
    replies: list[Reply],
    depth: int,
    is_stored: bool,
    causes: dict[str, str],
    monitor: PolicyMonitor,
    rabbit: RecordingBroker,
) -> None:
    rabbit.replies = list(replies)
    rabbit.depths[WORK] = depth
    assert await monitor.probe(Notification(attempt("a"))) is is_stored
    assert monitor.causes == causes
    assert len(rabbit.published_to(WORK)) == len(replies)
    assert rabbit.open_channels == []


async def test_dead_lettered_notifications_are_all_removed_and_restrict_their_queue(
    monitor: PolicyMonitor, rabbit: RecordingBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.cleanup.MAX_SCANNED", 2)
    assert await monitor.clean_rejected() == 0
    assert rabbit.sent(Basic.Get) == []

    rabbit.put(REJECTED, *(dead_lettered(message, "expired") for message in notifications(5)))
    assert await monitor.clean_rejected() is None
    assert rabbit.depth(REJECTED) == 0
    assert monitor.causes == {"work": EXPIRING}


async def test_scans_that_find_only_real_rejections_back_off(
    monitor: PolicyMonitor, rabbit: RecordingBroker, clock: aj.VirtualClock
) -> None:
    rabbit.depths[REJECTED] = 1
    assert await scans_rejected(monitor, rabbit)
    for seconds in (60, 240):
        rabbit.depths[REJECTED] += 1
        await clock.advance(seconds - 0.5)
        assert not await scans_rejected(monitor, rabbit)
        await clock.advance(0.5)
        assert await scans_rejected(monitor, rabbit)


async def test_restriction_suspends_the_backoff_of_scans(monitor: PolicyMonitor, rabbit: RecordingBroker) -> None:
    rabbit.depths[REJECTED] = 1
    await monitor.clean_rejected()
    monitor.restrict("work", EXPIRING)
    for depth in (2, 3):
        rabbit.depths[REJECTED] = depth
        assert await scans_rejected(monitor, rabbit)


async def test_rejected_messages_are_scanned_again_only_if_their_number_has_changed(
    monitor: PolicyMonitor, rabbit: RecordingBroker, clock: aj.VirtualClock
) -> None:
    rabbit.depths[REJECTED] = 1
    assert await monitor.clean_rejected() is None
    await clock.advance(60)
    assert await monitor.clean_rejected() == 1

    rabbit.depths[REJECTED] = 2
    rabbit.put(REJECTED, notification())
    assert await scans_rejected(monitor, rabbit)

    rabbit.depths[REJECTED] = 1  # The removal has invalidated the earlier depth.
    assert await scans_rejected(monitor, rabbit)


async def test_only_one_scan_runs_at_a_time(monitor: PolicyMonitor, rabbit: RecordingBroker) -> None:
    assert await asyncio.gather(monitor.clean_rejected(), monitor.clean_rejected()) == [0, None]


@pytest.mark.parametrize(
    ("cause", "depth", "seconds"), [(OVERFLOWING, 1, 60), (OVERFLOWING, 0, 10), (EXPIRING, 1, 10)], ids=range(3)
)
async def test_length_policy_stays_restricted_while_it_could_displace_rejected_messages(
    cause: str, depth: int, seconds: float, monitor: PolicyMonitor, rabbit: RecordingBroker, clock: aj.VirtualClock
) -> None:
    monitor.restrict("work", cause)
    rabbit.depths[REJECTED] = depth
    await clock.advance(50)
    await monitor.clean_rejected()
    await assert_restricted_for(seconds, monitor, clock)


async def test_drain_scans_a_queue_only_if_it_may_have_spare_notifications(
    monitor: PolicyMonitor, rabbit: RecordingBroker
) -> None:
    async def scans() -> bool:
        rabbit.requests.clear()
        await monitor.drain("work")
        return bool(rabbit.sent(Basic.Get))

    rabbit.put(WORK, notification())
    assert not await scans()
    for _ in range(2):
        rabbit.put(WORK, notification())
        assert await scans()
    rabbit.put(WORK, job())
    assert await scans()
    assert not await scans()
    assert states(rabbit.queues[WORK]) == ["requeued", "acknowledged", "acknowledged", "requeued"]


async def test_check_fails_without_a_connection_and_can_be_repeated(clock: aj.VirtualClock) -> None:
    monitor = PolicyMonitor(topology=TOPOLOGY, connection=lambda: None, clock=clock)
    for _ in range(2):
        with pytest.raises(BrokerUnavailable):
            await monitor.clean_rejected()
