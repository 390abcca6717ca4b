# shop/returns.py
from datetime import timedelta

import actorjobs as aj
from shop.orders import Order, Sessions


async def issue_refund(sessions: Sessions, order_id: int) -> int:
    async with sessions() as session:
        order = await session.get_one(Order, order_id)
        order.state = "refunded"
        cents = order.cents
        await session.commit()
    return cents


@aj.job("orders:refund", messages={"approval": bool})
async def refund(ctx: aj.DurableContext[Sessions], order_id: int) -> str:
    """Refund an order after the returned item passes inspection."""
    if not await ctx.wait_for("approval", bool, timeout=timedelta(days=14)):
        return "not refunded"
    cents = await ctx.step("refund", issue_refund, ctx.app, order_id)
    return f"refunded {cents / 100:.2f} EUR"
