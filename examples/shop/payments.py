# shop/payments.py
import os

import httpx
from pydantic import BaseModel

import actorjobs as aj
from shop.orders import Order, Sessions

BANK = os.environ.get("BANK_URL", "http://127.0.0.1:9000")


class Paid(BaseModel):
    number: int
    email: str
    item: str
    cents: int


@aj.job(
    "orders:charge",
    retry=aj.Retry(attempts=8, backoff=aj.Exponential(base=2)),
    timeout=30,
    limits=[aj.Rate(5, per=1, key="bank")],
)
async def charge(ctx: aj.JobContext[Sessions], order_id: int) -> Paid:
    async with ctx.app() as session:
        order = await session.get_one(Order, order_id)
        paid = Paid(number=order.id, email=order.email, item=order.item, cents=order.cents)

    ctx.log.info("Charging %d cents for %s", paid.cents, aj.current_tenant())
    async with httpx.AsyncClient(base_url=BANK) as bank:
        headers = {"Idempotency-Key": ctx.idempotency_key}
        response = await bank.post("/charges", params={"cents": paid.cents}, headers=headers)
    if response.status_code == 402:
        raise aj.Fail("Card declined")  # fail without retrying
    response.raise_for_status()

    async with ctx.app() as session:
        order = await session.get_one(Order, order_id)
        order.state = "paid"
        await ctx.complete_in(session, result=paid)
        await session.commit()  # commits the order and the run's success atomically
    return paid
