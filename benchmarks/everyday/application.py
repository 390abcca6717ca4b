"""The job and the client loops that all systems share.

Peers import this module too, and `cold` includes its import time, so everything but a
few standard modules is imported on first use.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from random import Random
from typing import Any
from urllib.parse import unquote, urlsplit

from benchmarks.everyday.protocol import START, VARIABLE, Settings

SETTINGS = Settings(**json.loads(os.environ[VARIABLE]))
INSERT_ORDER = "INSERT INTO orders VALUES (1)"
IN_FLIGHT = 100
_BYTES_PER_RECORD = 185
_LIBRARIES = "django.contrib.admin django.test opentelemetry.sdk.trace psycopg pydantic requests sqlalchemy.orm"
_starts = os.open(SETTINGS.starts, os.O_WRONLY | os.O_APPEND)


def _build_payload(size: int) -> dict[str, Any]:
    """Return about `size` bytes of typical API records, or a short message for 0."""
    if not size:
        return {"email": "ada@example.org", "title": "Welcome to the shop, and thank you for your order"}
    random = Random(1)
    words = ["".join(random.choices("etaoinshrdlu", k=random.randint(3, 9))) for _ in range(500)]
    records = [
        {
            "id": random.randrange(10**9),
            "sku": f"{random.getrandbits(64):016x}",
            "price": round(100 * random.random(), 2),
            "title": " ".join(random.choices(words, k=10)),
            "note": None,
            "tags": random.choices(words, k=3),
        }
        for _ in range(size // _BYTES_PER_RECORD)
    ]
    return {"records": records}


PAYLOAD = _build_payload(SETTINGS.payload_bytes)
if SETTINGS.is_large:
    LIBRARIES = [import_module(name) for name in _LIBRARIES.split()]
    CATALOG = [{"id": number, "name": f"row {number}"} for number in range(200_000)]


def record_start(number: int) -> None:
    os.write(_starts, START.pack(number, os.getpid(), time.monotonic()))


def perform(number: int, data: dict[str, Any]) -> dict[str, Any] | None:
    """Check the payload, record the start, and return the payload if it is large."""
    if data != PAYLOAD:
        raise ValueError(f"Run {number} received the wrong payload.")
    record_start(number)
    while os.fstat(_starts).st_size < SETTINGS.barrier * START.size:
        time.sleep(0.05)
    return data if SETTINGS.payload_bytes else None


def reply(value: float) -> None:
    print(value, flush=True)


def serve(request: Callable[[int | None], object]) -> None:
    """Call `request` for each run number that the driver sends, then reply with the start time.

    `None` selects the same request without its dispatch.
    """
    for line in sys.stdin:
        started_at = time.monotonic()
        for number in json.loads(line):
            request(number)
        reply(started_at)


async def serve_async(request: Callable[[int | None], Awaitable[object]], *, in_flight: int = 1) -> None:
    """Like `serve`, with up to `in_flight` concurrent requests."""
    import asyncio

    async def make_requests() -> None:
        for number in numbers:
            await request(number)

    while line := await asyncio.to_thread(sys.stdin.readline):
        started_at = time.monotonic()
        numbers = iter(json.loads(line))
        await asyncio.gather(*(make_requests() for _ in range(in_flight)))
        reply(started_at)


async def serve_in_bulk(request: Callable[[list[int]], Awaitable[object]]) -> None:
    """Like `serve`, with one request for all the numbers of a line."""
    import asyncio

    while line := await asyncio.to_thread(sys.stdin.readline):
        started_at = time.monotonic()
        await request(json.loads(line))
        reply(started_at)


def set_up_django(*apps: str, **settings: Any) -> None:
    """Configure Django with the store as its database."""
    import django
    import django.conf

    url = urlsplit(SETTINGS.store)
    database: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.path[1:]}
    if url.scheme == "sqlite":
        database["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
    else:
        database |= {"ENGINE": "django.db.backends.postgresql", "HOST": url.hostname, "PORT": url.port}
        database |= {"USER": unquote(url.username or ""), "PASSWORD": unquote(url.password or "")}
    django.conf.settings.configure(INSTALLED_APPS=apps, DATABASES={"default": database}, USE_TZ=True, **settings)
    django.setup()
    import_module("django.db.models")  # Every project loads the ORM, so no system should be charged for it.


def serve_django(dispatch: Callable[[int], object]) -> None:
    """Serve requests that insert an order and dispatch, inside `atomic()`."""
    from django.db import connection, transaction

    def request(number: int | None) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(INSERT_ORDER)
            if number is not None:
                dispatch(number)

    serve(request)
