# shop/test_jobs.py
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from shop.invoices import write_invoice
from shop.orders import Base, Order
from shop.payments import charge
from shop.reports import nightly, report_sales
from shop.returns import refund


@pytest.fixture
async def shop(job_harness):
    @asynccontextmanager
    async def services():
        yield lambda: AsyncSession(jobs.runtime.store.engine)

    start = datetime(2030, 1, 1, tzinfo=UTC)
    async with job_harness(charge, report_sales, refund, schedules=[nightly], context=services, start=start) as jobs:
        async with jobs.runtime.store.engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        yield jobs


def test_invoice_shows_price():
    assert "42.00 EUR" in write_invoice(1, "A blue teapot", 4200, "ada@example.org")["text"]


async def test_charge_fails_after_long_outage(shop, monkeypatch):
    monkeypatch.setattr("shop.payments.BANK", "http://127.0.0.1:1")  # a closed port
    async with AsyncSession(shop.runtime.store.engine) as session:
        session.add(Order(id=7, email="ada@example.org", item="A blue teapot", cents=4200))
        run = await charge.options(tx=session).dispatch(7)
        await session.commit()

    await shop.advance(minutes=1)
    assert (await run.run()).state == "retrying"
    await shop.advance(minutes=10)
    assert (await run.run()).state == "dead_lettered"


async def test_refund_waits_for_approval(shop):
    run = await refund.options(idempotency_key="order-7").dispatch(7)
    await shop.advance(days=3)
    assert (await run.run()).state == "scheduled"
    await shop.runtime.runs.send(refund.key("order-7"), "approval", False)
    await shop.advance(seconds=1)
    assert (await run.run()).result == "not refunded"


async def test_report_runs_nightly(shop):
    await shop.advance(days=7)
    assert len(await shop.runtime.runs.list(job="reports:sales", state="succeeded")) == 7
