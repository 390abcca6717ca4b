"""A dispatch never runs the earlier code of a job that has been redefined, as in a notebook."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

import actorjobs as aj
from tests.support.waiting import TIMEOUT_SECONDS

FUNCTION = """
@aj.job("cells:price")
async def price(order: Order) -> int:
    return order.count * {factor}
"""
CLASS = """
class price(aj.Job[Order, int]):
    name = "cells:price"

    async def perform(self, order, ctx):
        return order.count * self.get_factor()

    def get_factor(self):
        return {factor}
"""


class Order(BaseModel):
    count: int


def run_cell(cell: str, factor: int):
    names = {"aj": aj, "Order": Order, "__name__": __name__}
    exec(cell.format(factor=factor), names)
    return names["price"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("cell", [FUNCTION, CLASS], ids=["function", "class"])
async def test_edited_job_is_refused_until_a_new_runtime_has_it(make_runtime, cell) -> None:
    old = run_cell(cell, -1)
    async with make_runtime(old) as runtime:
        new = run_cell(cell, -2)
        with pytest.raises(aj.errors.DuplicateJob, match="reopen it"):
            await new.dispatch(Order(count=1))
        with pytest.raises(aj.errors.DuplicateJob, match="reopen it"):
            await runtime.dispatch_many(new.envelopes([Order(count=1)]))
        assert not await runtime.runs.list()
        unchanged = run_cell("\n\n" + cell, -1)
        for job in (old, unchanged, aj.JobRef("cells:price", Order, int)):
            assert await (await job.dispatch(Order(count=1))).result(TIMEOUT_SECONDS) == -1
    async with make_runtime(new):
        assert await (await new.dispatch(Order(count=1))).result(TIMEOUT_SECONDS) == -2


async def test_client_can_dispatch_an_edited_job(make_runtime) -> None:
    async with make_runtime(run_cell(FUNCTION, 2)).client() as runtime:
        await run_cell(FUNCTION, 3).dispatch(Order(count=1))
        assert len(await runtime.runs.list()) == 1


async def test_worker_can_have_a_patched_handler_or_a_stand_in(make_runtime, monkeypatch) -> None:
    run_cell(CLASS, 4)
    job = run_cell(CLASS, 5)
    monkeypatch.setattr(job, "get_factor", lambda self: 6)

    @aj.job("cells:price")
    async def stand_in(order: Order) -> int:
        return 7

    for performed, result in ((job, 6), (stand_in, 7)):
        async with make_runtime(performed):
            assert await (await job.dispatch(Order(count=1))).result(TIMEOUT_SECONDS) == result


async def test_function_that_a_notebook_has_renamed_is_refused(make_runtime) -> None:
    names = {"aj": aj, "Order": Order, "__name__": "__main__"}
    exec(FUNCTION.format(factor=2), names)
    async with make_runtime(names["price"]):
        exec(FUNCTION.format(factor=3).replace("def price", "def quote"), names)
        with pytest.raises(aj.errors.DuplicateJob):
            await names["quote"].dispatch(Order(count=1))
