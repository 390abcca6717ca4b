"""The capacity of one limit key."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actorjobs._jobs.options.limits import MAX_LIMIT, Rule
from actorjobs._store.limits.limiter import SECOND, Limiter

START = 1000 * SECOND
WINDOW = 10_050_000
"""A period of 10 seconds with its safety margin."""
PAUSE = 60 * SECOND


def make_rate(limit: int) -> Limiter:
    return Limiter(rule=Rule(rate=(limit, 10.0)), now=START)


def make_breaker() -> Limiter:
    """Return a breaker that opens after two failures in three attempts."""
    return Limiter(rule=Rule(breaker=(2, 3, 60.0)), now=START)


def make_open_breaker() -> Limiter:
    limiter = make_breaker()
    for _ in range(2):
        limiter.record_outcome(START, failed=True)
    return limiter


def make_probing_breaker() -> Limiter:
    """Return a breaker whose probe started at `START + PAUSE`, one second ago."""
    limiter = make_open_breaker()
    limiter.now += PAUSE
    limiter.take()
    limiter.now += SECOND
    return limiter


# Concurrency


@pytest.mark.parametrize(
    ("running", "available", "available_at"), [(0, 3, START), (2, 1, START), (3, 0, None), (5, 0, None)]
)
def test_running_runs_use_up_the_concurrency(running: int, available: int, available_at: int | None) -> None:
    limiter = Limiter(rule=Rule(concurrency=3), running=running, now=START)
    assert (limiter.available, limiter.available_at) == (available, available_at)


def test_starts_count_as_running_without_changing_the_stored_state() -> None:
    limiter = Limiter(rule=Rule(concurrency=5), running=1)
    assert not limiter.is_used
    limiter.take(2)
    limiter.take()
    assert (limiter.available, limiter.is_used, limiter.is_changed, limiter.dump()) == (1, True, False, None)


def test_lowest_limit_of_a_key_applies() -> None:
    assert Limiter(rule=Rule(concurrency=2, rate=(5, 1.0))).available == 2
    assert Limiter(rule=Rule(concurrency=5, rate=(2, 1.0))).available == 2


@pytest.mark.parametrize("rule", [Rule(is_paused=True, rate=(1, 10.0)), Rule(concurrency=1, rate=(1, 10.0))])
def test_paused_or_busy_key_has_no_known_start_time(rule: Rule) -> None:
    limiter = Limiter(rule=rule, now=START)
    limiter.take()
    assert (limiter.slots, limiter.available, limiter.available_at) == (0, 0, None)


# Rate limits


def test_starts_in_one_bucket_add_up_and_expire_with_the_latest() -> None:
    limiter = make_rate(5)
    limiter.take(2)
    limiter.now += 49_999
    limiter.take(3)
    assert (limiter.used, limiter.available, limiter.is_changed) == (5, 0, True)
    assert limiter.available_at == START + 49_999 + WINDOW


def test_starts_in_different_buckets_expire_separately() -> None:
    limiter = make_rate(5)
    limiter.take(2)
    limiter.now += 50_000
    limiter.take(3)
    assert limiter.available_at == START + WINDOW
    limiter.now = START + WINDOW
    assert limiter.available == 2


@pytest.mark.parametrize(("per", "window"), [(1.0, 1_020_000), (10.0, WINDOW)])
def test_window_has_a_margin_of_two_percent_up_to_50_ms(per: float, window: int) -> None:
    limiter = Limiter(rule=Rule(rate=(1, per)), now=START)
    limiter.take()
    limiter.now = START + window - 1
    assert (limiter.available, limiter.available_at) == (0, START + window)
    limiter.now = START + window
    assert (limiter.available, limiter.available_at) == (1, START + window)


def test_delayed_start_is_charged_at_its_start_time() -> None:
    limiter = make_rate(2)
    limiter.take(delay=100_000)
    limiter.take()  # A later claim is never recorded before an earlier claim.
    limiter.now = START + WINDOW
    assert (limiter.available, limiter.available_at) == (0, START + 100_000 + WINDOW)


def test_expired_starts_are_not_stored() -> None:
    limiter = make_rate(5)
    limiter.take()
    limiter.now += WINDOW
    limiter.take(2)
    assert limiter.starts == [(START + WINDOW, 2)]


def test_starts_are_ignored_after_the_clock_is_set_back_by_a_second() -> None:
    limiter = make_rate(1)
    limiter.take()
    limiter.now = START - SECOND + 1
    assert limiter.available == 0
    limiter.now = START - SECOND
    assert limiter.available == 1


def test_lowered_rate_waits_for_all_excess_starts_to_expire() -> None:
    limiter = make_rate(3)
    for _ in range(3):
        limiter.take()
        limiter.now += SECOND
    limiter.rule = Rule(rate=(2, 10.0))
    assert (limiter.budget, limiter.available, limiter.available_at) == (0, 0, START + SECOND + WINDOW)


@pytest.mark.parametrize(("cost", "available"), [(0, MAX_LIMIT), (1, 7), (3, 2), (7, 1), (8, 0)])
def test_budget_is_divided_by_the_next_cost(cost: int, available: int) -> None:
    limiter = make_rate(10)
    limiter.take(units=3)
    limiter.take(units=0)
    limiter.next_cost = cost
    assert (limiter.budget, limiter.available) == (7, available)


@pytest.mark.parametrize(("cost", "seconds"), [(2, 0), (4, 0), (5, 1), (7, 1), (8, 2), (99, 2)])
def test_expensive_run_waits_until_enough_units_have_expired(cost: int, seconds: int) -> None:
    limiter = make_rate(10)
    for _ in range(3):
        limiter.take(units=3)
        limiter.now += SECOND
    limiter.next_cost = cost
    assert limiter.available_at == START + seconds * SECOND + WINDOW


def test_cost_above_the_limit_takes_one_whole_window() -> None:
    limiter = make_rate(10)
    limiter.next_cost = 99
    assert (limiter.cap(99), limiter.available) == (10, 1)


def test_key_without_a_rate_has_no_budget_and_caps_no_cost() -> None:
    limiter = Limiter(rule=Rule(concurrency=1))
    assert (limiter.budget, limiter.cap(99)) == (0, 99)


# Circuit breakers


@pytest.mark.parametrize(
    ("attempts", "is_open"),
    [("F", False), ("FF", True), ("SS", False), ("FSF", True), ("FSSF", False), ("FSSFF", True)],
)
def test_breaker_counts_only_the_failures_in_its_window(attempts: str, is_open: bool) -> None:
    limiter = make_breaker()
    for attempt in attempts:
        limiter.record_outcome(START, failed=attempt == "F")
    assert limiter.available == (0 if is_open else MAX_LIMIT)
    assert limiter.is_changed


def test_open_breaker_allows_one_probe_after_its_pause() -> None:
    limiter = make_open_breaker()
    limiter.now = START + PAUSE - 1
    assert (limiter.available, limiter.available_at) == (0, START + PAUSE)
    limiter.now = START + PAUSE
    assert limiter.available == 1


def test_probe_respects_the_concurrency_limit() -> None:
    limiter = make_open_breaker()
    limiter.rule = replace(limiter.rule, concurrency=1)
    limiter.running = 1
    limiter.now += PAUSE
    assert limiter.available == 0


def test_probe_without_an_outcome_is_repeated_after_another_pause() -> None:
    limiter = make_probing_breaker()
    assert (limiter.available, limiter.available_at) == (0, START + 2 * PAUSE)


def test_start_of_a_probe_must_be_stored() -> None:
    opened = make_open_breaker()
    limiter = Limiter.load(opened.rule, opened.dump(), now=START + PAUSE)
    assert not limiter.is_changed
    limiter.take()
    assert limiter.is_changed


def test_failed_probe_starts_a_new_pause_that_only_the_next_probe_can_end() -> None:
    limiter = make_probing_breaker()
    limiter.record_outcome(START + PAUSE, failed=True)
    limiter.record_outcome(START + PAUSE, failed=False)
    assert (limiter.available, limiter.available_at) == (0, limiter.now + PAUSE)


def test_successful_probe_closes_the_breaker_and_clears_its_failures() -> None:
    limiter = make_probing_breaker()
    limiter.record_outcome(START + PAUSE, failed=False)
    limiter.record_outcome(START + PAUSE, failed=True)
    assert limiter.available == MAX_LIMIT
    limiter.record_outcome(START + PAUSE, failed=True)
    limiter.record_outcome(START + PAUSE, failed=False)  # The earlier probe cannot close it again.
    assert limiter.available == 0


@pytest.mark.parametrize("failed", [True, False])
def test_open_breaker_ignores_attempts_that_started_before_the_probe(failed: bool) -> None:
    limiter = make_probing_breaker()
    state = limiter.dump()
    limiter.record_outcome(START + PAUSE - 1, failed=failed)
    assert limiter.dump() == state


def test_closed_breaker_ignores_attempts_that_started_before_the_successful_probe() -> None:
    limiter = make_probing_breaker()
    limiter.record_outcome(START + PAUSE, failed=False)
    limiter = Limiter.load(limiter.rule, limiter.dump(), now=limiter.now)
    for _ in range(2):
        limiter.record_outcome(START + PAUSE - 1, failed=True)
    assert limiter.available == MAX_LIMIT


def test_breaker_allows_a_probe_after_the_clock_is_set_back() -> None:
    limiter = make_open_breaker()
    limiter.now -= 1
    assert limiter.available == 1


def test_removed_breaker_neither_blocks_runs_nor_records_outcomes() -> None:
    limiter = Limiter.load(Rule(concurrency=3), make_open_breaker().dump(), now=START)
    limiter.record_outcome(START, failed=True)
    assert (limiter.available, limiter.is_changed) == (3, False)


def test_key_is_available_when_both_its_breaker_and_its_rate_allow() -> None:
    limiter = Limiter(rule=Rule(rate=(1, 10.0), breaker=(1, 1, 60.0)), now=START)
    limiter.take()
    limiter.record_outcome(START, failed=True)
    assert limiter.available_at == START + PAUSE


# Stored state


def test_stored_state_restores_a_probing_breaker() -> None:
    limiter = make_probing_breaker()
    restored = Limiter.load(limiter.rule, limiter.dump(), limiter.running, limiter.now)
    assert restored == replace(limiter, is_changed=False, is_used=False)


def test_closing_a_breaker_resets_its_stored_state() -> None:
    limiter = Limiter.load(Rule(), make_probing_breaker().dump())
    limiter.close_breaker()
    assert (limiter.is_changed, limiter.dump()) == (True, None)


@pytest.mark.parametrize("text", [None, "", "{", "[]", '{"starts":[["soon",1]]}'])
def test_missing_or_corrupt_state_is_reset(text: str | None) -> None:
    rule = Rule(rate=(1, 1.0))
    assert Limiter.load(rule, text, 2, START) == Limiter(rule=rule, running=2, now=START)
