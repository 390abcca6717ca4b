"""Any process can follow or stop a bulk operation."""

from __future__ import annotations

from actorjobs._store.reports import Operation
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock


async def read_operation(store: Store, operation_id: int) -> Operation:
    operation = await store.operations.get(operation_id)
    assert operation is not None
    return operation


async def test_finished_operation_keeps_its_first_failures(store: Store, peer: Store, clock: VirtualClock) -> None:
    operation_id = await store.operations.begin("retry", "job mail", scope="tenant acme")
    failed = [(f"run-{number}", "x" * 1001) for number in range(21)]
    notes = [f"Note {number}" for number in range(21)]
    await store.operations.finish(
        operation_id, runs=1, processed=2, total=3, skipped=4, failed=failed, notes=notes, error="Stopped"
    )
    ended_at = clock.now()
    await clock.advance(60)
    assert await peer.operations.get(operation_id) == Operation(
        id=operation_id,
        action="retry",
        target="job mail",
        scope="tenant acme",
        runs=1,
        processed=2,
        total=3,
        skipped=4,
        failed={f"run-{number}": "x" * 1000 for number in range(20)},
        notes=tuple(notes[:20]),
        error="Stopped",
        stopped_by=None,
        ended_at=ended_at,
    )


async def test_operation_is_abandoned_15_seconds_after_its_last_report(store: Store, clock: VirtualClock) -> None:
    operation_id = await store.operations.begin("retry", "job mail")
    await clock.advance(10)
    await store.operations.report_progress(operation_id, 1000, 2000)
    await clock.advance(15)
    assert (await read_operation(store, operation_id)).error is None
    await clock.advance(1)
    error = (await read_operation(store, operation_id)).error
    assert error == "The process exited after at least 1,000 of 2,000 runs. Start the operation again."


async def test_stop_reaches_only_its_operation_in_its_namespace(store: Store, peer: Store, foreign: Store) -> None:
    stopped = await store.operations.begin("retry", "job mail")
    other = await store.operations.begin("retry", "job sms")
    await peer.operations.stop(stopped, "ann")
    await foreign.operations.stop(other, "bob")
    assert await store.operations.report_progress(stopped, 0, 0) == "ann"
    assert await store.operations.report_progress(other, 0, 0) is None
    assert (await read_operation(store, stopped)).stopped_by == "ann"
    assert await foreign.operations.get(stopped) is None
