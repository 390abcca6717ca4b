"""Roll back the transactions that a failed attempt has left on its actor's connections.

Replacing the actor is not enough. Its `on_stop` may commit, as a psycopg connection does
when it leaves an `ExitStack`, or may leave the connection open with its locks.

These functions must run in the process that has the actor.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import sqlite3
from collections.abc import Callable, Iterable
from typing import Any, Literal

from anyio import CapacityLimiter

from actorjobs._codec import truncate_error
from actorjobs._engine.invoke import run_in_thread
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.handler.actor_connections import find_open_connections
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.handler.transactions import has_open_transaction
from actorjobs._model.run import Outcome
from actorjobs._support.threads import SerialExecutor
from actorjobs._tasks import start_task

logger = logging.getLogger("actorjobs.worker")

ROLLBACK_TIMEOUT = 2.0
"""The seconds for which a rollback may delay the settlement, even at shutdown."""


def has_failed(result: CallResult) -> bool:
    """Return `True` unless the call has succeeded for all of its runs, or was suspended.

    The steps of a suspended run are recorded as done, so their writes must not be undone.
    """
    if isinstance(result, BaseException):
        return True
    return result.outcome not in (Outcome.SUCCEEDED, Outcome.SUSPENDED) or any(map(has_failed, result.members))


async def roll_back_actor(
    actor: Actor, ctx: JobContext[Any], thread: SerialExecutor | None, busy_actors: Iterable[Actor] = ()
) -> bool:
    """Roll back the actor's connections, and return whether the attempt left a transaction open."""
    connections = find_open_connections(actor, busy_actors)
    if not connections:
        # The handler may have used SQLAlchemy through an object that the search does not reach.
        return has_open_transaction(ctx, ignore_joined=False)
    logger.warning("Run %s (%s) left a transaction open. Rolling it back and replacing the actor.", ctx.run_id, ctx.job)
    await end_transactions(connections, "rollback", thread)
    return True


async def end_transactions(
    connections: list[Any], method: Literal["commit", "rollback"], thread: SerialExecutor | None
) -> None:
    """Commit or roll back at least one connection, and log any errors."""
    # A canceled psycopg call still waits for the server, so `asyncio.timeout` would not end the wait.
    tasks = [start_task(_end_transaction(connection, method, thread)) for connection in connections]
    try:
        await asyncio.wait(tasks, timeout=ROLLBACK_TIMEOUT)
    finally:
        for task in tasks:
            task.cancel()


async def _end_transaction(connection: Any, method: str, thread: SerialExecutor | None) -> None:
    end = getattr(connection, method, None)
    try:
        if end is None:  # asyncpg
            await connection.execute(method)
        elif inspect.iscoroutinefunction(end):
            await end()
        else:
            await _call_in_thread(end, thread)
    except Exception as error:
        info = truncate_error(error)
        logger.warning("Failed to end a transaction on an actor's connection: %s: %s", info.name, info.message)


async def _call_in_thread(end: Callable[[], object], thread: SerialExecutor | None) -> None:
    try:
        await run_in_thread(end, thread or CapacityLimiter(1), shield=False)
    except sqlite3.ProgrammingError:  # An async hook has opened the connection, which binds it to this thread.
        end()
