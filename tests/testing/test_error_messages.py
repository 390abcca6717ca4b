"""Tests for the error messages of the testing tools."""

from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs.testing import RecordingDispatcher
from actorjobs.testing.harness import JobHarness


@aj.job("shop:order")
async def order(number: int) -> None: ...


async def test_missing_dispatch_error_lists_the_recorded_dispatches() -> None:
    with RecordingDispatcher() as recorded:
        await order.dispatch(1)
    message = r"'shop:order' with {'number': 2} to be dispatched at least once, got 0\. Recorded dispatches: "
    with pytest.raises(AssertionError, match=message):
        recorded.assert_dispatched(order, {"number": 2})


async def test_harness_rejects_a_list_of_jobs_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(aj.InvalidOption, match="Pass the jobs as separate arguments"):
        async with JobHarness([order], store=f"sqlite:///{tmp_path}/runs.db"):
            pass
