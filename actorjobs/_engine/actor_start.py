"""Start an application's actor within its timeout."""

from __future__ import annotations

import asyncio

from actorjobs._jobs.options.queue import Actor
from actorjobs._support.framework_hooks import call_with_hooks


async def start_actor(actor: Actor) -> Actor:
    """Call `on_start` and return the actor.

    Raises:
        TimeoutError: `on_start` took longer than the actor's `start_timeout`.
    """
    deadline = asyncio.timeout(actor.start_timeout)
    try:
        async with deadline:
            await call_with_hooks(actor.on_start)
    except TimeoutError as error:
        if not deadline.expired():
            raise
        raise start_timeout_error(type(actor), actor.start_timeout) from error
    return actor


def start_timeout_error(kind: type[Actor], seconds: float | None) -> TimeoutError:
    return TimeoutError(
        f"Expected {kind.__name__}.on_start() to finish within {seconds:g} s, but it was still running. "
        f"Increase {kind.__name__}.start_timeout if it needs more time."
    )
