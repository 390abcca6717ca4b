"""The jobs that stand in for `shop/jobs.py` of the sharding guide. They log their effects to a file."""

from __future__ import annotations

from pathlib import Path

import actorjobs as aj


def record(action: str, order: int) -> None:
    with Path("effects.log").open("a", encoding="utf-8") as file:
        file.write(f"{action} {aj.current_tenant()} {order}\n")


@aj.job("billing:charge")
async def charge(order: int) -> None:
    record("charge", order)
    await invoice.dispatch(order)


@aj.job("billing:invoice", isolation="process")
def invoice(order: int) -> None:
    record("invoice", order)
    receipt.dispatch_sync(order)


@aj.job("billing:receipt")
def receipt(order: int) -> None:
    record("receipt", order)
