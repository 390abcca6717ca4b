"""The checks that the dependency resolver asks of the store, and the changes that it reports."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock, call

import pytest

from actorjobs._model.merging import COMMIT
from actorjobs._model.run import Accepted, After, Observation, RunState
from actorjobs._store.records import UnblockResult
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs.errors import StoreUnavailable
from tests.store.conformance.support import build_settlement, envelope, row_to_claim, run_id


@pytest.fixture
def services(clock: VirtualClock) -> Mock:
    services = Mock(clock=clock)
    services.store.dependencies.unblock = AsyncMock(return_value=UnblockResult())
    return services


async def test_finished_runs_and_new_dependencies_share_one_check(services: Mock, clock: VirtualClock) -> None:
    resolver = DependencyResolver(services)
    batch = run_id()
    for state, value in ((RunState.SUCCEEDED, f"then:{batch}"), (RunState.RETRYING, run_id())):
        resolver.settled(build_settlement(row_to_claim(state.value, batch=value)), state)
    for event in ("canceled", "reopened"):
        resolver.changed(Observation(event=event, at=clock.now(), run_id=event))
    accepted = Accepted(run_id="new", existing=False)
    resolver.accepted([(envelope(after=[After(id="upstream")]), accepted), (envelope(), accepted)], in_tx=False)
    await resolver.check_deferred()
    assert services.store.dependencies.unblock.mock_calls == [
        call(["succeeded", "canceled", "upstream", COMMIT], {batch})
    ]
    assert resolver.is_idle


@pytest.mark.parametrize(
    ("result", "follow_ups"),
    [
        (UnblockResult(has_more=True), [call(["run"], {"batch"})]),
        (UnblockResult(joined=["holder"]), [call(["holder"], set())]),
        (UnblockResult(ended=["batch"], batches=["outer"]), [call(["batch"], {"outer"})]),
        (UnblockResult(check_again=["run"]), []),
        (StoreUnavailable("The store is unavailable."), []),
    ],
)
async def test_stop_follows_up_on_each_change(services: Mock, result: object, follow_ups: list[object]) -> None:
    services.store.dependencies.unblock.side_effect = [result, UnblockResult()]
    resolver = DependencyResolver(services)
    resolver.schedule_check(["run"], ["batch"])
    await resolver.stop()
    assert services.store.dependencies.unblock.mock_calls == [call(["run"], {"batch"}), *follow_ups]


async def test_changes_are_reported_as_events(services: Mock) -> None:
    due, canceled, failed, callback = Mock(), Mock(), Mock(), envelope()
    result = UnblockResult(due=[due], canceled=[canceled], failed=[failed], callbacks=[callback])
    services.store.dependencies.unblock.return_value = result
    await DependencyResolver(services).check_deferred()
    assert services.events.mock_calls == [
        call.due([due]),
        call.run_changed("canceled", canceled),
        call.run_changed("dead_lettered", failed),
        call.accepted([(callback, Accepted(run_id=callback.id, existing=False))]),
    ]
