"""Failure callbacks that child processes import, and a worker that is killed around a dead letter's commit."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from typing import Any

from pydantic import BaseModel

import actorjobs as aj
from actorjobs._engine.events import Events
from actorjobs._store.execution.attempts import Attempts
from actorjobs._store.failure_callbacks import FailureCallbackHook


class Order(BaseModel):
    action: str = "fail"


def describe(order: Order, run: aj.types.Run) -> list[Any]:
    return [aj.current_tenant(), order.action, run.errors[-1].name]


async def report(failure: aj.Failure) -> list[Any]:
    return describe(await failure.payload(charge), await failure.run())


def report_sync(failure: aj.Failure) -> list[Any]:
    return describe(failure.payload_sync(charge), failure.run_sync())


async def decline(order: Order) -> None:
    raise aj.Fail("The card was declined.")


in_worker = aj.job("failed:async")(report)
in_thread = aj.job("failed:sync")(report_sync)
charge = aj.job("orders:charge", on_failure=in_worker)(decline)


@aj.job("failed:isolated", isolation="process")
async def in_child(failure: aj.Failure) -> list[Any]:
    return await report(failure)


@aj.job("failed:isolated_sync", isolation="process")
def in_child_thread(failure: aj.Failure) -> list[Any]:
    return report_sync(failure)


KILL_POINTS = {
    "before the transaction": (Attempts, "settle", False),
    "after the dead letter": (FailureCallbackHook, "apply", False),
    "after the insert": (FailureCallbackHook, "apply", True),
    "after the commit": (Events, "settled", False),
}
"""The method in which the worker is killed, and whether that method runs first."""


async def work_until_killed(url: str, point: str) -> None:
    owner, name, is_after = KILL_POINTS[point]
    method = getattr(owner, name)

    def kill(*args: Any, **kwargs: Any) -> None:
        if is_after:
            method(*args, **kwargs)
        os.kill(os.getpid(), signal.SIGKILL)

    setattr(owner, name, kill)
    async with aj.Runtime(store=url, jobs=[charge], lease=3):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(work_until_killed(*sys.argv[1:]))
