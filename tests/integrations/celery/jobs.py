"""Jobs that replace the Celery tasks in `project`."""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from pydantic import BaseModel

import actorjobs as aj


class Order(BaseModel):
    number: int
    total: Decimal


class Missing(Exception):
    """An application error."""


@aj.job("shop.tasks.add", priority=3)
async def add(x: int, y: int = 1) -> int:
    return x + y


@aj.job("orders:charge", routing_keys=["shop.tasks.charge"])
async def charge(order: UUID, due: datetime | None = None) -> str:
    return f"{type(order).__name__} {due}"


@aj.job("shop.tasks.ship")
async def ship(order: Order) -> str:
    return f"{order.number} {order.total!r}"


@aj.job("shop.emails.list")
async def folders(folder: str | None = None) -> dict[str, int] | None:
    return {"inbox": 3} if folder else None


@aj.job("shop.tasks.report")
async def report(form: Any, pages: int = 3) -> Any:
    return [form, pages]


@aj.job("shop.tasks.fetch", retry=aj.Retry(attempts=1))
async def fetch(url: str) -> None:
    raise Missing(url)


@aj.job("shop.emails.sendall")
async def alarm(tags: Any, ctx_text: str = "") -> Any:
    return tags


JOBS = [add, charge, ship, folders, report, fetch, alarm]
runtime = aj.Runtime(jobs=JOBS)
