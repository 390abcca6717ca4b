"""The rules for a new run that repeats an earlier run: when it is refused, and which key it gets."""

from __future__ import annotations

from typing import Any

import pytest

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.callback_key import build_callback_key
from actorjobs._model.durable import EffectKey
from actorjobs._model.run import Accepted, Outcome, RunState
from actorjobs._store.lifecycle.replays import ReplayRefused
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.features.uniqueness import unique
from tests.store.conformance.support import accepted, brought_to, end, envelope, taken
from tests.store.databases import Stores
from tests.store.support import (
    define,
    end_with_journal,
    fail_with_compensation,
    knowing,
    read_row,
    record_step,
    write_row,
)

EXPIRING: dict[str, Any] = {"idempotency_key": "k", "key_expires_in": 60}
OTHER = {"n": 2}


async def read_key(store: Store, run_id: str) -> str:
    """Return a run's `ctx.idempotency_key`."""
    return (await read_row(store, run_id)).deduplication_key or run_id


async def try_replay(store: Store, run_id: str, **changes: Any) -> Accepted | Exception:
    [result] = await store.dispatches.insert([(await store.runs.envelope(run_id)).model_copy(update=changes)])
    return result


async def replay(store: Store, run_id: str, **changes: Any) -> str:
    result = await try_replay(store, run_id, **changes)
    assert isinstance(result, Accepted)
    return result.run_id


def count_warnings(caplog: pytest.LogCaptureFixture) -> int:
    return sum("New work needs a new idempotency key" in message for message in caplog.messages)


# --- refusals --------------------------------------------------------------------------------------------------------


async def assert_must_resume(store: Store, run_id: str) -> None:
    [redispatch] = await store.dispatches.insert([envelope(idempotency_key="k", on_failed_key="new")])
    for error in (await try_replay(store, run_id), redispatch):
        assert isinstance(error, ReplayRefused)
        assert "`runs retry`" in str(error)
        assert "a new idempotency key, which repeats the steps" in str(error)
    assert await store.dispatches.insert([envelope(idempotency_key="k")]) == [Accepted(run_id=run_id, existing=True)]


async def test_completed_operation_forbids_a_new_run(store: Store) -> None:
    failed = await end_with_journal(store, Outcome.FAILED, idempotency_key="k")
    await assert_must_resume(store, failed.run_id)


async def test_earlier_generation_forbids_a_new_run(store: Store) -> None:
    failed = await brought_to(store, RunState.DEAD_LETTERED, idempotency_key="k")
    await write_row(store, failed.id, generation=2)
    await assert_must_resume(store, failed.id)


async def test_dispatch_from_a_failed_step_forbids_a_new_run(store: Store) -> None:
    parent = await taken(store, idempotency_key="k")
    await accepted(store, envelope(parent=parent.run_id))
    await record_step(store, parent, state="failed")
    await end(store, parent, Outcome.FAILED, permanent=True)
    await assert_must_resume(store, parent.run_id)


async def test_dispatch_from_an_unrecorded_step_forbids_a_new_run(store: Store) -> None:
    failed = await brought_to(store, RunState.DEAD_LETTERED, idempotency_key="k")
    await accepted(store, envelope(parent=failed.id, idempotency_key=str(EffectKey(failed.id, "step"))))
    await assert_must_resume(store, failed.id)


async def test_unfinished_run_with_a_completed_operation_refuses_a_replay(store: Store) -> None:
    claim = await taken(store)
    await record_step(store, claim)
    assert isinstance(await try_replay(store, claim.run_id), ReplayRefused)
    await end(store, claim, Outcome.SUCCEEDED)
    await replay(store, claim.run_id)


async def test_failure_callback_and_its_replay_are_no_progress(store: Store) -> None:
    claim = await taken(store)
    await record_step(store, claim, state="failed")
    await end(store, claim, Outcome.FAILED, permanent=True)
    key = build_callback_key(claim.run_id, 1)
    [callback] = await accepted(store, envelope(parent=claim.run_id, idempotency_key=key))
    await replay(store, callback)
    await replay(store, claim.run_id)


async def test_children_of_a_plain_handler_are_no_progress(store: Store) -> None:
    failed = await brought_to(store, RunState.DEAD_LETTERED)
    await accepted(store, envelope(parent=failed.id), envelope(parent=failed.id, idempotency_key="dispatch(celery)/1"))
    await replay(store, failed.id)


async def test_bulk_replay_never_starts_a_saga_over(store: Store) -> None:
    failed = await fail_with_compensation(store)
    assert "individually" in str(await try_replay(store, failed.run_id, is_bulk_replay=True))


# --- keys ------------------------------------------------------------------------------------------------------------


async def test_dispatch_after_an_expired_success_gets_a_key_that_successors_inherit(
    store: Store, clock: VirtualClock, caplog: pytest.LogCaptureFixture
) -> None:
    first = await brought_to(store, RunState.SUCCEEDED, **EXPIRING)
    await clock.advance(60)
    second = await brought_to(store, RunState.DEAD_LETTERED, payload=OTHER, **EXPIRING)
    third = await brought_to(store, RunState.DEAD_LETTERED, payload=OTHER, **EXPIRING)
    await clock.advance(60)
    fourth = await brought_to(store, RunState.SUCCEEDED, payload=OTHER, **EXPIRING)
    await clock.advance(60)
    [fifth] = await accepted(store, envelope(**EXPIRING))

    keys = [await read_key(store, run_id) for run_id in (first.id, second.id, third.id, fourth.id, fifth)]
    assert keys[1] == keys[2] == keys[3] == await read_key(store, await replay(store, fourth.id))
    assert len(set(keys)) == 3
    assert count_warnings(caplog) == 0


@pytest.mark.parametrize("state", [RunState.DEAD_LETTERED, RunState.RUNNING])
async def test_expired_key_stays_without_a_success(
    store: Store, clock: VirtualClock, caplog: pytest.LogCaptureFixture, state: RunState
) -> None:
    first = await brought_to(store, state, **EXPIRING)
    await clock.advance(60)
    [second] = await accepted(store, envelope(payload=OTHER, **EXPIRING))
    assert await read_key(store, second) == await read_key(store, first.id)
    assert count_warnings(caplog) == 1


async def test_expired_key_is_still_renewed_after_a_dispatch_that_joined_a_duplicate(
    store: Store, clock: VirtualClock
) -> None:
    first = await brought_to(store, RunState.SUCCEEDED, **EXPIRING)
    await clock.advance(60)
    [duplicate] = await accepted(store, unique(Unique()))
    assert await store.dispatches.insert([unique(Unique(), **EXPIRING)]) == [Accepted(run_id=duplicate, existing=True)]
    [second] = await accepted(store, envelope(**EXPIRING))
    assert await read_key(store, second) != await read_key(store, first.id)


async def test_only_a_different_payload_after_a_failure_logs_a_warning(
    store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    first = await brought_to(store, RunState.DEAD_LETTERED, idempotency_key="k")
    await brought_to(store, RunState.DEAD_LETTERED, idempotency_key="k")
    assert count_warnings(caplog) == 0
    [third] = await accepted(store, envelope(idempotency_key="k", payload=OTHER))
    assert count_warnings(caplog) == 1
    assert await read_key(store, third) == await read_key(store, first.id)


async def test_edited_replays_of_a_success_share_one_new_key(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    first = await brought_to(store, RunState.SUCCEEDED)
    assert await read_key(store, await replay(store, first.id)) == first.id
    keys = {await read_key(store, await replay(store, first.id, payload=OTHER)) for _ in range(2)}
    assert count_warnings(caplog) == 0
    keys.add(await read_key(store, await replay(store, first.id, payload={"n": 3})))
    assert count_warnings(caplog) == 1
    assert len(keys) == 1
    assert first.id not in keys


async def test_edit_and_expiry_are_different_work(store: Store, clock: VirtualClock) -> None:
    first = await brought_to(store, RunState.SUCCEEDED, **EXPIRING)
    await clock.advance(60)
    edited = await replay(store, first.id, payload=OTHER)
    [second] = await accepted(store, envelope(**EXPIRING))
    assert await read_key(store, edited) != await read_key(store, second)


async def test_spelling_out_a_default_is_no_edit(stores: Stores, every_url: str) -> None:
    store = await stores.opened(every_url, cipher=knowing(define()))
    first = await brought_to(store, RunState.SUCCEEDED)
    assert await read_key(store, await replay(store, first.id, payload={"n": 1, "units": 1})) == first.id


async def test_edited_replay_of_a_durable_success_keeps_the_key(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    first = await end_with_journal(store, Outcome.SUCCEEDED)
    assert await read_key(store, await replay(store, first.run_id, payload=OTHER)) == first.run_id
    assert count_warnings(caplog) == 1


async def test_edit_of_a_failure_keeps_the_key_even_after_its_correction_has_succeeded(store: Store) -> None:
    failed = await brought_to(store, RunState.DEAD_LETTERED)
    corrected = await replay(store, failed.id, payload=OTHER)
    await write_row(store, corrected, state=RunState.SUCCEEDED.value)
    again = await replay(store, failed.id, payload={"n": 3})
    assert await read_key(store, corrected) == await read_key(store, again) == failed.id
