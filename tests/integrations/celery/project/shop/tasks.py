"""Tasks with commonly used Celery options."""

import os
from datetime import datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from uuid import UUID

from celery import chord, shared_task
from pydantic import BaseModel

from shop.celery import app


class Order(BaseModel):
    number: int
    total: Decimal


class Color(Enum):
    RED = "red"


UNSET = object()


def log_line(line: str) -> str:
    """Append a line to the log that the tests read."""
    with Path(os.environ["SHOP_LOG"]).open("a", encoding="utf-8") as log:
        log.write(f"{line}\n")
    return line


@app.task
def add(x: int, y: int = 1) -> int:
    log_line(f"add {x} {y}")
    return x + y


@shared_task(ignore_result=True, rate_limit="30/m", time_limit=60)
def report(form, pages=3):
    log_line(f"report {form} {pages}")


@app.task(autoretry_for=(ConnectionError, TimeoutError), retry_backoff=2, max_retries=7, priority=6)
def charge(order: UUID, *, due: datetime | None = None) -> str:
    return log_line(f"charge {order} {due}")


@app.task(bind=True, max_retries=4, default_retry_delay=1)
def fetch(self, url: str) -> str:
    try:
        if not Path(url).exists():
            raise FileNotFoundError(url)
    except FileNotFoundError as error:
        retry = self.retry(exc=error, countdown=3600, throw=False)
        log_line("fetch again")
        raise retry from error
    return log_line(f"fetch {self.request.retries}")


@app.task(pydantic=True)
def ship(order: Order) -> str:
    return log_line(f"ship {order.number} {order.total!r}")


@app.task
def collect(*numbers):
    return sum(numbers)


@app.task
def total():
    return chord([add.s(1), add.s(2)])(collect.s())


@app.task(bind=True)
def greet(self, name: str = None):  # noqa: RUF013
    log_line(f"greet {name}")


@app.task
def paint(area: Decimal = Decimal("1.5"), color: Color = Color.RED, order: Order = None):
    log_line(f"paint {area * 2} {color} {order}")


@app.task(soft_time_limit=50)
def report_error(request, exc, traceback, severity="high"):
    log_line(f"{severity} {request.id} {request.args} {exc!r} {'Traceback' in traceback}")


@app.task
def guess(first: int = 1, second=UNSET):
    log_line(f"guess {first}")
