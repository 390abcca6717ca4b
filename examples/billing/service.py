"""A multi-tenant subscription billing service that charges each invoice once.

A monthly schedule issues each tenant's invoices. Each invoice gets a durable dunning
run, which dispatches one charge at a time. See README.md for the commands.
"""

import os
from datetime import datetime, timedelta
from enum import StrEnum
from http import HTTPStatus
from uuid import uuid4

import aiohttp
from aiohttp import web
from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import JSON, ForeignKey, UniqueConstraint, select, update
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import actorjobs as aj
from actorjobs.integrations.aiohttp import cleanup_ctx, tenant_middleware

DUNNING_ROUNDS = 3
DUNNING_INTERVAL = timedelta(days=3)


class Status(StrEnum):
    OPEN = "open"
    PAST_DUE = "past_due"  # Every card was declined, and another round is scheduled.
    NEEDS_REVIEW = "needs_review"  # Dunning failed, so a card may have been charged.
    PAID = "paid"
    UNCOLLECTIBLE = "uncollectible"


class Base(DeclarativeBase): ...


class Subscription(Base):
    __tablename__ = "subscriptions"

    tenant: Mapped[str] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int]
    cards: Mapped[list[str]] = mapped_column(JSON)  # The provider's tokens, in order of preference.


class Invoice(Base):
    __tablename__ = "invoices"
    __table_args__ = (UniqueConstraint("tenant", "customer", "month"),)

    id: Mapped[str] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(default=aj.current_tenant)
    customer: Mapped[str]
    month: Mapped[str]
    cents: Mapped[int]
    status: Mapped[str] = mapped_column(default=Status.OPEN)
    run_id: Mapped[str]  # The dunning run, which keeps its ID when it is retried.


class LedgerEntry(Base):
    """A payment that the provider has confirmed."""

    __tablename__ = "ledger"

    id: Mapped[int] = mapped_column(primary_key=True)
    invoice_id: Mapped[str] = mapped_column(ForeignKey(Invoice.id))
    charge_id: Mapped[str] = mapped_column(unique=True)  # No charge can be booked twice.
    cents: Mapped[int]


def open_session() -> AsyncSession:
    return AsyncSession(runtime.store.engine)


class ProviderClient(aj.Actor):
    """An actor that keeps its connection to the payment provider between charges."""

    async def on_start(self) -> None:
        url = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8001")
        self.http = aiohttp.ClientSession(url, timeout=aiohttp.ClientTimeout(total=10))

    async def on_stop(self) -> None:
        await self.http.close()


class Charge(BaseModel):
    invoice_id: str
    card: str
    cents: int


class Outcome(StrEnum):
    PAID = "paid"
    DECLINED = "declined"


async def check_unpaid(invoice_id: str) -> None:
    """Refuse a paid invoice. The provider can't detect a second charge that has a new key."""
    async with open_session() as session:
        invoice = await session.get_one(Invoice, invoice_id)
    if invoice.status == Status.PAID:
        raise aj.Fail(f"Invoice {invoice_id} is already paid. Check that no earlier attempt has charged the card.")


@aj.job("billing:charge", queue="payments", retry=aj.Retry(attempts=6), timeout=30)
async def charge_card(charge: Charge, ctx: aj.JobContext) -> Outcome:
    """Charge a card and book the payment.

    A decline is a result, because it proves that no money moved. After any error, the
    card may have been charged, and only a request with the same key can find out.
    """
    await check_unpaid(charge.invoice_id)

    http = ctx.actor(ProviderClient).http
    headers = {"Idempotency-Key": ctx.idempotency_key}
    async with http.post("/charges", json=charge.model_dump(), headers=headers) as response:
        if response.status == HTTPStatus.PAYMENT_REQUIRED:
            return Outcome.DECLINED
        response.raise_for_status()
        receipt = await response.json()

    async with open_session() as session, session.begin():
        session.add(LedgerEntry(invoice_id=charge.invoice_id, charge_id=receipt["id"], cents=charge.cents))
        await session.execute(update(Invoice).filter_by(id=charge.invoice_id).values(status=Status.PAID))
        # The entry commits together with the run's success, so no other attempt can add a second entry.
        await ctx.complete_in(session, result=Outcome.PAID)
    return Outcome.PAID


async def plan_charges(invoice_id: str) -> list[Charge]:
    """Return a charge for each card that the invoice's customer currently has."""
    async with open_session() as session:
        invoice = await session.get_one(Invoice, invoice_id)
        subscription = await session.get_one(Subscription, (invoice.tenant, invoice.customer))
        return [Charge(invoice_id=invoice_id, card=card, cents=invoice.cents) for card in subscription.cards]


async def mark_invoice(invoice_id: str, status: Status) -> None:
    """Set an invoice's status, unless the invoice has been paid or written off."""
    is_unsettled = Invoice.status.not_in([Status.PAID, Status.UNCOLLECTIBLE])
    async with open_session() as session, session.begin():
        await session.execute(update(Invoice).where(Invoice.id == invoice_id, is_unsettled).values(status=status))


@aj.job("billing:flag")
async def flag_for_review(failure: aj.Failure) -> None:
    """Flag the invoice of a dunning run that was dead-lettered."""
    payload = await failure.payload(collect_invoice)
    # The update must be conditional, because an operator's retry can collect the invoice before this runs.
    await mark_invoice(payload["invoice_id"], Status.NEEDS_REVIEW)


@aj.job("billing:collect", timeout=30, on_failure=flag_for_review)
async def collect_invoice(ctx: aj.DurableContext, invoice_id: str) -> None:
    """Try the customer's cards in order, in rounds that are several days apart."""
    for round_number in range(1, DUNNING_ROUNDS + 1):
        with ctx.scope(f"round {round_number}"):
            charges = await ctx.step("plan", plan_charges, invoice_id)
            for number, charge in enumerate(charges, start=1):
                run = await ctx.dispatch(f"card {number}", charge_card, charge)
                # Don't catch RunFailed or set a timeout. The charge may have happened, so the next card
                # could pay the invoice again. This run fails with the charge, and a retry resumes both.
                if await ctx.wait_for(run) is Outcome.PAID:
                    return
            if round_number < DUNNING_ROUNDS:
                await ctx.step("mark past due", mark_invoice, invoice_id, Status.PAST_DUE)
                await ctx.sleep("grace period", DUNNING_INTERVAL)
    await ctx.step("write off", mark_invoice, invoice_id, Status.UNCOLLECTIBLE)


@aj.job("billing:issue")
async def issue_invoices(ctx: aj.JobContext, month: str) -> None:
    """Invoice each of the tenant's customers that has no invoice for the month yet."""
    invoiced = select(Invoice.customer).where(Invoice.tenant == ctx.tenant, Invoice.month == month)
    due = select(Subscription).where(Subscription.tenant == ctx.tenant, Subscription.customer.not_in(invoiced))
    async with open_session() as session, session.begin():
        for subscription in await session.scalars(due):
            invoice = Invoice(id=uuid4().hex, customer=subscription.customer, month=month, cents=subscription.cents)
            run = await collect_invoice.options(tx=session, idempotency_key=invoice.id).dispatch(invoice.id)
            invoice.run_id = run.id
            session.add(invoice)


@aj.job("billing:start")
async def start_billing(ctx: aj.JobContext) -> None:
    """Fan out to the tenants, so that one tenant's failure doesn't affect the others."""
    # The run can start late, so take the month from its tick, which is in the schedule's time zone.
    month = datetime.fromisoformat(ctx.meta["tick"]).strftime("%Y-%m")
    async with open_session() as session, session.begin():
        for tenant in await session.scalars(select(Subscription.tenant).distinct()):
            await issue_invoices.options(tx=session, tenant=tenant).dispatch(month)


monthly = aj.Schedule("billing:monthly", job=start_billing, cron="0 0 1 * *", tz="Europe/Berlin", misfire="all")
runtime = aj.Runtime(
    jobs=[start_billing, issue_invoices, collect_invoice, charge_card],
    queues={"payments": aj.Queue(concurrency=8, actor=ProviderClient)},
    schedules=[monthly],
    policy=aj.TenantIsolation(),
)


class Terms(BaseModel):
    cents: int = Field(gt=0, le=100_000_000)
    cards: list[str] = Field(min_length=1, max_length=5)


async def put_subscription(request: web.Request) -> web.Response:
    try:
        terms = Terms.model_validate_json(await request.read())
    except ValidationError as error:
        raise web.HTTPUnprocessableEntity(text=str(error)) from None
    customer = request.match_info["customer"]
    async with open_session() as session, session.begin():
        await session.merge(Subscription(tenant=aj.current_tenant(), customer=customer, **terms.model_dump()))
    return web.Response(status=HTTPStatus.NO_CONTENT)


async def get_invoice(request: web.Request) -> web.Response:
    """Return the status of one of the tenant's invoices, and the state of its dunning run."""
    query = select(Invoice).filter_by(
        tenant=aj.current_tenant(), customer=request.match_info["customer"], month=request.match_info["month"]
    )
    async with open_session() as session:
        invoice = await session.scalar(query)
    if invoice is None:
        raise web.HTTPNotFound
    try:
        dunning = (await runtime.runs.get(invoice.run_id)).state
    except aj.RunNotFound:  # Retention has deleted the run.
        dunning = None
    return web.json_response({"id": invoice.id, "cents": invoice.cents, "status": invoice.status, "dunning": dunning})


def resolve_tenant(request: web.Request) -> str:
    # This example trusts a header. In production, use the authenticated user's tenant.
    if "X-Tenant" not in request.headers:
        raise web.HTTPUnauthorized(text="Expected an X-Tenant header.")
    return request.headers["X-Tenant"]


async def create_tables(_app: web.Application) -> None:
    async with runtime.store.engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)


def create_app(*, embed: bool = False) -> web.Application:
    """Create the web application. With `embed`, its process also runs a worker."""
    app = web.Application(middlewares=[tenant_middleware(resolve_tenant)])
    app.router.add_put("/customers/{customer}/subscription", put_subscription)
    app.router.add_get("/customers/{customer}/invoices/{month}", get_invoice)
    app.cleanup_ctx.append(cleanup_ctx(runtime, embed=embed))
    app.on_startup.append(create_tables)
    return app


if __name__ == "__main__":
    web.run_app(create_app(), host="127.0.0.1", port=int(os.environ.get("PORT", "8000")))
