"""The rules for a new run that repeats an earlier run: when it is refused, and which key it gets."""

from __future__ import annotations

from typing import Any

import pytest

from actorjobs._model.callback_key import build_callback_key
from actorjobs._model.durable import EffectKey
from actorjobs._model.run import Accepted, KeyReused, Outcome, RunState
from actorjobs._store.recovery.replays import ReplayRefused
from actorjobs._store.store import Store
from tests.store.conformance.support import cancel_run, claim_new_run, create_run_in, end, envelope, insert_runs
from tests.store.databases import Stores
from tests.store.support import (
    build_cipher,
    define,
    end_with_journal,
    fail_with_compensation,
    read_row,
    record_step,
    write_row,
)

OTHER = {"n": 2}


async def read_key(store: Store, run_id: str) -> str:
    """Return a run's `ctx.idempotency_key`."""
    return (await read_row(store, run_id)).work_key or run_id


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
        assert "some of its steps have taken effect" in str(error)
    assert await store.dispatches.insert([envelope(idempotency_key="k")]) == [Accepted(run_id=run_id, existing=True)]


async def test_completed_operation_forbids_a_new_run(store: Store) -> None:
    failed = await end_with_journal(store, Outcome.FAILED, idempotency_key="k")
    await assert_must_resume(store, failed.run_id)


async def test_earlier_generation_forbids_a_new_run(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    await write_row(store, failed.id, generation=2)
    await assert_must_resume(store, failed.id)


async def test_dispatch_from_a_failed_step_forbids_a_new_run(store: Store) -> None:
    parent = await claim_new_run(store, idempotency_key="k")
    await insert_runs(store, envelope(parent=parent.run_id))
    await record_step(store, parent, state="failed")
    await end(store, parent, Outcome.FAILED, permanent=True)
    await assert_must_resume(store, parent.run_id)


async def test_dispatch_from_an_unrecorded_step_forbids_a_new_run(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    await insert_runs(store, envelope(parent=failed.id, idempotency_key=str(EffectKey(failed.id, "step"))))
    await assert_must_resume(store, failed.id)


async def test_run_with_a_completed_operation_is_replayed_only_after_its_success(store: Store) -> None:
    claim = await claim_new_run(store)
    await record_step(store, claim)
    assert isinstance(await try_replay(store, claim.run_id), ReplayRefused)
    await end(store, claim, Outcome.SUCCEEDED)
    await replay(store, claim.run_id, replay_again=True)


async def test_failure_callback_and_its_replay_are_no_progress(store: Store) -> None:
    claim = await claim_new_run(store)
    await record_step(store, claim, state="failed")
    await end(store, claim, Outcome.FAILED, permanent=True)
    key = build_callback_key(claim.run_id, 1)
    callback = await create_run_in(store, RunState.DEAD_LETTERED, parent=claim.run_id, idempotency_key=key)
    await replay(store, callback.id)
    await replay(store, claim.run_id)


async def test_children_of_a_plain_handler_are_no_progress(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED)
    await insert_runs(
        store, envelope(parent=failed.id), envelope(parent=failed.id, idempotency_key="dispatch(celery)/1")
    )
    await replay(store, failed.id)


async def test_bulk_replay_never_starts_a_saga_over(store: Store) -> None:
    failed = await fail_with_compensation(store)
    assert "individually" in str(await try_replay(store, failed.run_id, is_bulk_replay=True))


# --- keys ------------------------------------------------------------------------------------------------------------


async def test_only_a_different_payload_after_a_failure_logs_a_warning(
    store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    first = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    assert count_warnings(caplog) == 0
    [third] = await insert_runs(store, envelope(idempotency_key="k", payload=OTHER))
    assert count_warnings(caplog) == 1
    assert await read_key(store, third) == await read_key(store, first.id)


@pytest.mark.parametrize("changes", [{}, {"payload": OTHER}])
async def test_success_is_replayed_once_and_only_as_new_work(
    store: Store, caplog: pytest.LogCaptureFixture, changes: dict[str, Any]
) -> None:
    first = await end_with_journal(store, Outcome.SUCCEEDED)
    assert "again=True" in str(await try_replay(store, first.run_id, **changes))
    second = await replay(store, first.run_id, replay_again=True, **changes)
    await write_row(store, second, state=RunState.SUCCEEDED.value)
    assert f"replayed as run {second}" in str(await try_replay(store, first.run_id, replay_again=True, **changes))
    third = await replay(store, second, replay_again=True)
    assert len({await read_key(store, run_id) for run_id in (first.run_id, second, third)}) == 3
    assert count_warnings(caplog) == 0


async def test_replay_of_a_failed_repeat_inherits_its_key(store: Store) -> None:
    first = await create_run_in(store, RunState.SUCCEEDED)
    repeat = await replay(store, first.id, replay_again=True)
    await cancel_run(store, repeat)
    assert await read_key(store, await replay(store, repeat)) == await read_key(store, repeat)


async def test_spelling_out_a_default_is_no_edit(stores: Stores, every_url: str) -> None:
    store = await stores.open(every_url, cipher=build_cipher(define()))
    first = await create_run_in(store, RunState.DEAD_LETTERED)
    assert type(await try_replay(store, first.id, payload={"n": 1, "units": 1})) is Accepted


async def test_failure_is_edited_once_and_keeps_the_key(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED)
    result = await try_replay(store, failed.id, payload=OTHER)
    assert isinstance(result, KeyReused)
    corrected = result.run_id
    assert await read_key(store, corrected) == failed.id
    await write_row(store, corrected, state=RunState.SUCCEEDED.value)
    error = await try_replay(store, failed.id, payload={"n": 3}, replay_force=True)
    assert f"run {corrected} has superseded it" in str(error)
