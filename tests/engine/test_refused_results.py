"""What the log says about a result that cannot be stored."""

import logging
from pathlib import Path

import pytest

import actorjobs as aj


@aj.job("shop:order")
async def order(number: int) -> object:
    return object()


async def test_the_log_says_that_the_run_has_succeeded_without_its_result(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[order]):
        run = await order.dispatch(1)
        with pytest.raises(aj.ResultInvalid):
            await run.result(timeout=60)
    assert "attempt 1 succeeded, but its result cannot be kept: ResultInvalid" in caplog.text
