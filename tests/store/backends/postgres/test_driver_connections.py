"""Savepoint commands on an application's raw PostgreSQL connection."""

from __future__ import annotations

import asyncio

import pytest

from actorjobs._store.backends.postgres.driver_connections import _run_to_completion


async def test_canceled_command_finishes_and_its_failure_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def execute(_sql: str) -> None:
        started.set()
        await may_fail.wait()
        raise ConnectionError

    started = asyncio.Event()
    may_fail = asyncio.Event()
    running = asyncio.create_task(_run_to_completion(execute, "SAVEPOINT dispatch"))
    await started.wait()
    running.cancel()
    await asyncio.sleep(0)
    assert not running.done()
    may_fail.set()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert caplog.messages == []
