"""Dead letters that need different kinds of recovery, for tests of the dashboard and the CLI."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

import actorjobs as aj
from actorjobs._jobs.durable.context import get_journal
from tests.support.waiting import TIMEOUT_SECONDS

ONCE = aj.Retry(attempts=1)


def do_nothing() -> None: ...


def fail() -> None:
    raise ConnectionError("The provider is down.")


@aj.job("billing:charge", queue="payments", retry=ONCE)
async def charge() -> None:
    fail()


@aj.job("billing:invoice", retry=ONCE)
async def invoice(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("charge", charge.options(tenant="bank")))


@aj.job("billing:dunning", retry=ONCE)
async def dunning(ctx: aj.DurableContext) -> None:
    with suppress(aj.RunFailed):
        await ctx.wait_for(await ctx.dispatch("charge", charge))


@aj.job("billing:saga", retry=ONCE)
async def saga(ctx: aj.DurableContext) -> None:
    await ctx.step("reserve", do_nothing)
    try:
        await ctx.step("ship", fail)
    except aj.StepFailed:
        await ctx.compensate("release", do_nothing)
        raise


@aj.job("billing:quote", retry=ONCE)
async def quote(ctx: aj.DurableContext) -> None:
    await ctx.step("price", do_nothing)
    error = ValueError("The price is missing.")
    get_journal(ctx).forbid_retry(error, "price")  # As the agent integrations do for a model's response.
    raise error


@aj.job("billing:refund", retry=ONCE)
async def refund(amount: int) -> None: ...


JOBS = [charge, invoice, dunning, saga, quote, refund]


class Failures(NamedTuple):
    """The IDs of the runs that `create_failures` leaves behind.

    Attributes:
        invoice: A durable run that failed because of `charge`.
        charge: The child of `invoice`, with another queue and tenant.
        dunning: A durable run that succeeded without `abandoned`.
        abandoned: A child whose failure was caught. It is the newest run of the error group of `charge`.
        saga: A run that has compensated.
        quote: A durable run that rejected the result of a step.
        invalid: A run whose payload does not match its job.
        canceled: A run that was canceled before it started.
    """

    invoice: str
    charge: str
    dunning: str
    abandoned: str
    saga: str
    quote: str
    invalid: str
    canceled: str


async def create_failures(**options: Any) -> Failures:
    """Create the runs with a runtime that has these options, and stop its worker."""

    @aj.job("billing:refund")
    async def earlier_refund(amount: str) -> None: ...

    async with aj.Runtime(jobs=[earlier_refund], **options).client():
        invalid = await earlier_refund.dispatch("ten")
    async with aj.Runtime(jobs=JOBS, **options) as runtime:
        runs = runtime.runs
        await runs.wait(invalid.id, TIMEOUT_SECONDS)
        ids: list[str] = []
        for request in (invoice.options(tenant="acme"), dunning, saga, quote):
            run = await runs.wait((await request.dispatch()).id, TIMEOUT_SECONDS)
            ids += [run.id, *(child.id for child in await runs.list(parent=run.id))]
        canceled = await refund.options(delay=3600).dispatch(10)
        await canceled.cancel()
        return Failures._make([*ids, invalid.id, canceled.id])
