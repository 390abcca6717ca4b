"""The warning about jobs that no worker has registered."""

import asyncio
import logging
from pathlib import Path

import pytest

import actorjobs as aj


@aj.job("shop:known")
async def known(number: int) -> int:
    return number


@aj.job("shop:forgotten")
async def forgotten(number: int) -> int:
    return number


async def test_unregistered_job_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, logger="actorjobs.worker")
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[known])
    async with runtime.client():
        await forgotten.dispatch(1)
        await forgotten.dispatch(2)
    async with runtime:
        assert await (await known.dispatch(3)).result(timeout=60) == 3
        async with asyncio.timeout(60):
            while "shop:forgotten" not in caplog.text:
                await asyncio.sleep(0.05)
    [line] = [record.message for record in caplog.records if "shop:forgotten" in record.message]
    assert "Add the job to Runtime(jobs=[...])" in line
    assert "shop:known" not in caplog.text
