"""A bulk operation runs in the background, and records how it ended."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import pytest

import actorjobs as aj
from actorjobs._admin.bulk import BulkResult, OnProgress
from actorjobs._admin.operators import bulk_operations
from actorjobs._runtime.internals import get_store
from actorjobs._runtime.runtime import get_admin
from actorjobs._store.reports import Operation
from tests.support.waiting import becomes


@aj.job("mail:send")
async def send() -> None: ...


@pytest.fixture
async def runtime(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[aj.Runtime]:
    monkeypatch.setattr(bulk_operations, "PROGRESS_INTERVAL", 0.001)
    async with aj.Runtime(store=sqlite_url, jobs=[send]).client() as runtime:
        yield runtime


async def read_operation(runtime: aj.Runtime, operation_id: int) -> Operation:
    operation = await get_store(runtime).operations.get(operation_id)
    assert operation is not None
    return operation


async def wait_for_end(runtime: aj.Runtime, operation_id: int) -> Operation:
    async def has_ended() -> bool:
        return (await read_operation(runtime, operation_id)).ended_at is not None

    await becomes(has_ended)
    return await read_operation(runtime, operation_id)


async def test_result_is_recorded(runtime: aj.Runtime) -> None:
    async def work(on_progress: OnProgress) -> BulkResult:
        return BulkResult(matched=6, done=3, skipped=2, failed=(("a", "Refused"),), notes=("A note",))

    operation = await wait_for_end(runtime, await get_admin(runtime).operations.start("retry", "job a", "acme", work))
    assert (operation.scope, operation.error) == ("acme", None)
    assert (operation.total, operation.processed, operation.runs, operation.skipped) == (6, 6, 3, 2)
    assert (operation.failed, operation.notes) == ({"a": "Refused"}, ("A note",))


async def test_error_is_recorded_with_the_progress(runtime: aj.Runtime) -> None:
    async def work(on_progress: OnProgress) -> BulkResult:
        on_progress(2, 5)
        raise OSError("Disk full")

    operation = await wait_for_end(runtime, await get_admin(runtime).operations.start("retry", "job a", "", work))
    assert (operation.runs, operation.processed, operation.total, operation.error) == (2, 2, 5, "OSError: Disk full")


async def test_stop_cancels_the_work_and_is_audited(runtime: aj.Runtime) -> None:
    async def work(on_progress: OnProgress) -> BulkResult:
        on_progress(2, 5)
        return await asyncio.Future[BulkResult]()

    operations = get_admin(runtime).operations
    operation_id = await operations.start("retry", "job a", "", work)
    with aj.acting_as("ann"):
        await operations.stop(await read_operation(runtime, operation_id))
    assert (await wait_for_end(runtime, operation_id)).error == "stopped by ann after 2 of 5 runs"
    assert [(entry.action, entry.target) for entry in await runtime.audit.list()] == [("stop", "retry of job a")]
