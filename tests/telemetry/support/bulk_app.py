"""Jobs that dispatch in bulk, or fail with a long error, in every kind of handler."""

from __future__ import annotations

from typing import Any, NoReturn

import actorjobs as aj
from actorjobs.telemetry._tracing.tracer import BULK_THRESHOLD

CALLS = [{"number": number} for number in range(BULK_THRESHOLD)]
ONCE = aj.Retry(attempts=1)
LONG_MESSAGE = "エラー " * 2000


class GatewayError(Exception):
    pass


def call_library(error: BaseException, depth: int = 70, package: str = "driver") -> NoReturn:
    """Raise the error from a long series of different frames in an installed package."""
    calls = [f"def call_{level}(error): call_{level + 1}(error)" for level in range(depth)]
    source = "\n".join([*calls, f"def call_{depth}(error): raise error"])
    namespace: dict[str, Any] = {}
    exec(compile(source, f"/srv/{'venv/' * 20}site-packages/{package}/pool.py", "exec"), namespace)
    namespace["call_0"](error)
    raise AssertionError


@aj.job("item")
async def item(number: int) -> None: ...


@aj.job("fan_out", isolation="process")
async def fan_out() -> None:
    await aj.Runtime(jobs=[item]).dispatch_many(item.envelopes(CALLS))


@aj.job("start_chain", isolation="process")
async def start_chain() -> None:
    await aj.chain(*map(item.step, range(BULK_THRESHOLD))).dispatch()


@aj.job("fail_async", retry=ONCE)
async def fail_async(password: str) -> None:
    call_library(GatewayError(f"{password} {LONG_MESSAGE}"))


@aj.job("fail_sync", retry=ONCE)
def fail_sync(password: str) -> None:
    call_library(GatewayError(f"{password} {LONG_MESSAGE}"))


@aj.job("fail_isolated", retry=ONCE, isolation="process")
def fail_isolated(password: str) -> None:
    call_library(GatewayError(f"{password} {LONG_MESSAGE}"))
