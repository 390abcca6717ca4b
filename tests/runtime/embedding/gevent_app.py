"""A WSGI application that `test_gevent.py` serves with gunicorn's gevent worker."""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import actorjobs as aj


@aj.job("gevent:mail")
def mail(order: int) -> None: ...


runtime = aj.Runtime(store=os.environ["STORE_URL"], jobs=[mail])
stack = ExitStack()
stack.enter_context(runtime.client_sync())
atexit.register(lambda: print("open at exit:", runtime.is_open, flush=True))
atexit.register(stack.close)

all_waiting = asyncio.Barrier(int(os.environ["CONCURRENCY"]))


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    assert asyncio._get_running_loop() is None  # Django's ORM rejects calls under a running loop
    order = int(environ["PATH_INFO"][1:])
    with aj.tenant(f"tenant-{order}"):
        runtime.run_sync(all_waiting.wait)  # passes only if a waiting request lets the others run
        run = mail.dispatch_sync(order)
    start_response("200 OK", [])
    return [run.id.encode()]
