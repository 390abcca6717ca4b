"""The rules by which a channel's messages are dropped or replaced."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from actorjobs._brokers.rabbitmq.ledger import Delivery, Ledger
from tests.brokers.harness import attempt

NOTHING: tuple[list[int], list[int]] = ([], [])


def receive(ledger: Ledger, *tags: int, recorded: bool = True) -> None:
    for tag in tags:
        ledger.held.append(Delivery(tag, received_at=10.0, attempt=attempt(str(tag)) if recorded else None))


def holding(*tags: int) -> Ledger:
    ledger = Ledger()
    receive(ledger, *tags)
    return ledger


def release(ledger: Ledger, **overrides: Any) -> tuple[list[int], list[int]]:
    """Return the tags of the released messages, and those of the replaced messages."""
    arguments = {"needed": 0, "draining": False, "stopping": False, "canceled_tag": 0, "now": 10.0, **overrides}
    tags, replacements = ledger.release(**arguments)
    return tags, [int(replacement.run_id) for replacement in replacements]


def claim_nothing(ledger: Ledger) -> None:
    ledger.pool_woke()
    ledger.pool_became_idle()


def test_each_ended_attempt_drops_the_oldest_message_once() -> None:
    ledger = holding(1, 2, 3)
    assert release(ledger) == NOTHING
    ledger.attempt_ended()
    ledger.attempt_ended()
    assert release(ledger, needed=3) == ([1, 2], [])
    assert release(ledger) == NOTHING


def test_at_most_1000_acknowledgments_carry_over() -> None:
    ledger = Ledger()
    for _ in range(1002):
        ledger.attempt_ended()
    assert release(ledger) == NOTHING
    receive(ledger, *range(1, 1003))
    assert release(ledger) == (list(range(1, 1001)), [])


def test_idle_pool_cancels_the_acknowledgments_that_carried_over() -> None:
    ledger = Ledger()
    ledger.attempt_ended()
    claim_nothing(ledger)
    receive(ledger, 1)
    assert release(ledger) == NOTHING


def test_empty_queue_cancels_all_outstanding_releases() -> None:
    ledger = Ledger()
    ledger.attempt_ended()
    ledger.to_discard = 1
    ledger.to_replace = 1
    ledger.queue_became_empty()
    receive(ledger, 1, 2, 3)
    assert release(ledger) == NOTHING


def test_releases_add_up_and_drop_messages_before_they_replace_any() -> None:
    ledger = holding(*range(1, 9))
    ledger.to_replace = 2
    ledger.to_discard = 2
    ledger.attempt_ended()
    assert release(ledger) == ([1, 2, 3, 4, 5], [4, 5])
    assert release(ledger) == NOTHING


def test_surplus_is_dropped_down_to_the_runs_in_flight() -> None:
    ledger = holding(1, 2, 3)
    claim_nothing(ledger)
    assert ledger.has_surplus(2)
    assert not ledger.has_surplus(3)
    assert release(ledger, needed=2) == ([1], [])
    assert release(ledger, needed=0) == ([2, 3], [])


def test_surplus_is_never_replaced() -> None:
    ledger = holding(1, 2)
    claim_nothing(ledger)
    ledger.to_replace = 1
    assert release(ledger, stopping=True, canceled_tag=2, now=1000.0) == ([1, 2], [])


def test_message_is_not_surplus_until_a_claim_has_left_the_pool_idle() -> None:
    ledger = holding(1)
    ledger.pool_woke()
    assert release(ledger) == NOTHING


def test_message_that_arrived_during_the_claim_is_not_surplus() -> None:
    ledger = holding(1)
    ledger.pool_woke()
    receive(ledger, 2)
    ledger.pool_became_idle()
    assert release(ledger) == ([1], [])

    claim_nothing(ledger)
    assert release(ledger) == ([2], [])


def test_job_that_was_recorded_during_the_claim_is_not_surplus() -> None:
    ledger = holding(1)
    receive(ledger, 2, recorded=False)
    receive(ledger, 3)
    ledger.pool_woke()
    ledger.held[1].attempt = attempt("2")
    ledger.pool_became_idle()
    assert release(ledger) == ([1], [])


def test_message_that_was_released_during_the_claim_does_not_make_a_later_one_surplus() -> None:
    ledger = holding(1, 2)
    ledger.pool_woke()
    ledger.attempt_ended()
    assert release(ledger) == ([1], [])
    receive(ledger, 3)
    ledger.pool_became_idle()
    assert release(ledger) == ([2], [])


def test_draining_drops_the_surplus_without_a_claim() -> None:
    assert release(holding(1, 2, 3), needed=1, draining=True) == ([1, 2], [])


def test_message_is_replaced_after_four_minutes_even_if_it_is_needed() -> None:
    ledger = holding(1)
    ledger.held.append(Delivery(2, received_at=20.0, attempt=attempt("2")))
    assert release(ledger, needed=2, now=250.0) == NOTHING
    assert release(ledger, needed=2, now=250.5) == ([1], [1])
    assert release(ledger, needed=2, now=260.5, stopping=True) == ([2], [2])


def test_stopping_pool_replaces_only_the_messages_that_it_does_not_need() -> None:
    assert release(holding(1, 2, 3), needed=1, stopping=True, canceled_tag=3) == ([1, 2], [1, 2])


def test_messages_of_a_canceled_consumer_are_replaced() -> None:
    assert release(holding(1, 2, 3), needed=3, canceled_tag=2) == ([1, 2], [1, 2])


def end_attempts(ledger: Ledger) -> None:
    for _ in range(3):
        ledger.attempt_ended()


@pytest.mark.parametrize(
    ("prepare", "arguments"),
    [
        pytest.param(end_attempts, {}, id="ended attempts"),
        pytest.param(lambda ledger: setattr(ledger, "to_discard", 3), {}, id="stale messages"),
        pytest.param(lambda ledger: setattr(ledger, "to_replace", 3), {}, id="rotation"),
        pytest.param(claim_nothing, {}, id="surplus"),
        pytest.param(lambda _ledger: None, {"draining": True}, id="draining"),
        pytest.param(lambda _ledger: None, {"stopping": True}, id="stopping"),
        pytest.param(lambda _ledger: None, {"canceled_tag": 3}, id="canceled consumer"),
        pytest.param(lambda _ledger: None, {"now": 1000.0}, id="consumer timeout"),
    ],
)
def test_no_release_passes_an_unrecorded_job(prepare: Callable[[Ledger], None], arguments: dict[str, Any]) -> None:
    ledger = holding(1)
    receive(ledger, 2, recorded=False)
    receive(ledger, 3)
    prepare(ledger)
    tags, _ = release(ledger, **arguments)
    assert tags == [1]
    assert [delivery.tag for delivery in ledger.held] == [2, 3]
