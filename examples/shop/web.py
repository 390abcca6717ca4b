# shop/web.py
from fastapi import FastAPI
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.integrations.fastapi import lifespan
from shop.invoices import write_invoice
from shop.jobs import new_session, runtime
from shop.mail import send_mail
from shop.orders import Order
from shop.payments import charge


class NewOrder(BaseModel):
    email: str
    item: str
    cents: int


app = FastAPI(lifespan=lifespan(runtime))


@app.post("/orders", status_code=202)
async def create_order(body: NewOrder) -> dict[str, int]:
    async with new_session() as session:
        order = Order(**body.model_dump())
        session.add(order)
        await session.flush()  # assigns order.id
        chain = aj.chain(charge.step(order.id), write_invoice.step(), send_mail.step())
        await chain.dispatch(tx=session)
        await session.commit()  # commits the order and its runs atomically
    return {"order": order.id}
