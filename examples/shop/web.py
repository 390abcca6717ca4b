# shop/web.py
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI
from opentelemetry import trace
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.integrations.fastapi import TenantMiddleware, lifespan
from actorjobs.telemetry.setup import configure
from shop.invoices import write_invoice
from shop.jobs import new_session, runtime
from shop.mail import send_mail
from shop.orders import Order
from shop.payments import charge


class NewOrder(BaseModel):
    email: str
    item: str
    cents: int


@asynccontextmanager
async def traced_lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with configure(service_name="shop-web"), lifespan(runtime)(app):
        yield


app = FastAPI(lifespan=traced_lifespan)
# In production, get the tenant from the authenticated user.
app.add_middleware(TenantMiddleware, resolve=lambda request: request.headers.get("X-Tenant"))
tracer = trace.get_tracer("shop")


@app.post("/orders", status_code=202)
async def create_order(body: NewOrder) -> dict[str, int]:
    async with new_session() as session:
        order = Order(**body.model_dump())
        session.add(order)
        await session.flush()  # assigns order.id
        chain = aj.chain(charge.step(order.id), write_invoice.step(), send_mail.step())
        with tracer.start_as_current_span("create order"):
            await chain.dispatch(tx=session)
        await session.commit()  # commits the order and its runs atomically
    return {"order": order.id}
