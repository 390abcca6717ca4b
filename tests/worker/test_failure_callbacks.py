"""The `on_failure` run that a worker attaches to a dead letter."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.events import Events
from actorjobs._jobs.registry import Registry
from actorjobs._model.claims import NextAttempt, Settlement
from actorjobs._model.run import Envelope, Outcome, RunState, new_traceparent
from actorjobs._worker.failure_callbacks import CallbackReporter, attach_callback
from tests.store.conformance.support import build_settlement, row_to_claim
from tests.support.engine import RecordingNotifier


@aj.job("callbacks:alert", queue="alerts")
async def alert(failure: aj.Failure) -> None: ...


@aj.job("callbacks:export", on_failure=alert)
async def export() -> None: ...


@pytest.fixture
def registry() -> Registry:
    registry = Registry({}, aj.JobDefaults(retention=60))
    registry.add([export])
    return registry


def dead_letter(**fields: Any) -> Settlement:
    return build_settlement(row_to_claim("a", **{"job": "callbacks:export", **fields}), Outcome.FAILED, permanent=True)


def build_callback(registry: Registry, settlement: Settlement) -> Envelope:
    callback = attach_callback(registry, settlement).callback
    assert callback is not None
    return callback


def test_callback_refers_to_the_run_and_inherits_its_tenant_and_the_defaults(registry: Registry) -> None:
    callback = build_callback(registry, dead_letter(tenant="acme", tracestate="vendor=1", baggage="user=ann"))
    assert (callback.job, callback.payload) == ("callbacks:alert", {"run_id": "a", "job": "callbacks:export"})
    assert (callback.tenant, callback.tracestate, callback.baggage) == ("acme", "vendor=1", "user=ann")
    assert callback.retention == 60


def test_callback_continues_the_trace_of_the_last_attempt(registry: Registry) -> None:
    of_dispatch, of_retry, of_attempt = (new_traceparent() for _ in range(3))
    settlement = dead_letter(traceparent=of_dispatch, root_traceparent=of_retry)
    assert build_callback(registry, settlement).traceparent == of_retry
    assert build_callback(registry, replace(settlement, traceparent=of_attempt)).traceparent == of_attempt


def test_each_dead_letter_of_a_run_has_its_own_idempotency_key(registry: Registry) -> None:
    keys = [build_callback(registry, dead_letter(attempt=attempt)).idempotency_key for attempt in (1, 1, 2)]
    assert keys[0] == keys[1] != keys[2]


@pytest.mark.parametrize(
    "settlement",
    [
        pytest.param(build_settlement(row_to_claim("a", job="callbacks:export"), Outcome.FAILED), id="retry"),
        pytest.param(build_settlement(row_to_claim("a", job="callbacks:export"), Outcome.CANCELED), id="canceled"),
        pytest.param(dead_letter(job="callbacks:alert"), id="no callback"),
        pytest.param(dead_letter(job="unknown"), id="unknown job"),
        pytest.param(dead_letter(baggage=1), id="corrupt run"),
    ],
)
def test_other_settlements_are_unchanged(registry: Registry, settlement: Settlement) -> None:
    assert attach_callback(registry, settlement) == settlement


def test_callback_is_announced_only_if_its_dead_letter_was_committed(
    registry: Registry, clock: aj.VirtualClock
) -> None:
    notifier = RecordingNotifier(None, clock)
    reporter = CallbackReporter(Events(clock=clock, notifier=notifier))
    callback = build_callback(registry, dead_letter())
    reporter.settled(dead_letter(), RunState.DEAD_LETTERED)
    for state in (None, RunState.CANCELED, RunState.DEAD_LETTERED):
        reporter.settled(replace(dead_letter(), callback=callback), state)
    assert notifier.notified == [("alerts", [NextAttempt("alerts", "callbacks:alert", callback.id, 1)], 0)]
