# shop/jobs.py
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from shop.invoices import write_invoice
from shop.mail import Mailer, send_mail
from shop.orders import Sessions
from shop.payments import charge
from shop.reports import nightly, report_sales
from shop.returns import refund


def new_session() -> AsyncSession:
    return AsyncSession(runtime.store.engine, expire_on_commit=False)


@asynccontextmanager
async def services() -> AsyncIterator[Sessions]:
    yield new_session  # available to handlers as ctx.app


runtime = aj.Runtime(
    jobs=[write_invoice, send_mail, charge, report_sales, refund],
    queues={"mail": aj.Queue(concurrency=2, actor=Mailer)},
    context=services,
    schedules=[nightly],
)
