"""A pool of connections to a database server: transactions run as plain functions on one of them."""

from __future__ import annotations

import asyncio
import random
import socket
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from operator import methodcaller
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar
from weakref import WeakSet

from sqlalchemy import Connection, Engine, event
from sqlalchemy.engine import URL
from sqlalchemy.exc import DBAPIError, DisconnectionError, SQLAlchemyError
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.util import greenlet_spawn

from actorjobs._store.sql.database import LockTimeout, permission_denied, redact_url, unavailable, value_rejected
from actorjobs._store.sql.error_codes import ErrorCodes
from actorjobs.errors import ActorJobsError, InvalidOption
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")
Connected: TypeAlias = Callable[[], AbstractContextManager[Any]]

POOL_SIZE = 10
POOL_TIMEOUT_SECONDS = 10.0
RETRIES = 8
SLOW_SECONDS = 1.0
"""If no transaction has ended for so long, one gives up its turn: another connection is opened for the others."""
SPARE_SECONDS = 8.0
"""`close_idle` closes the connections that were not needed for so long."""
FEW_OVERLAPS, MANY_OVERLAPS, BRIEF_SECONDS = 10, 40, 0.05
"""If transactions overlap only a few times in that time, one connection is kept. Until they have overlapped many times,
they wait briefly for an open connection."""
CLOSE_SPARE_SECONDS = 60.0
"""Workers call `close_idle` with each heartbeat. In other processes a transaction calls it, once in this time."""
ABANDONED_SECONDS = 60
"""The server ends a transaction of ours that is idle for so long: a frozen process must not keep its locks. No less,
because for a minute an open connection shows that a silent worker lives."""
LISTENS = "listens"
"""In the `info` of a connection that gets notifications."""
DISTRUST_SECONDS = 1.0
"""All connections are replaced at most this often while errors continue."""

_SILENT_SECONDS = 6
_SOCKET_OPTIONS = {
    "TCP_KEEPIDLE": _SILENT_SECONDS // 2,
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": _SILENT_SECONDS // 2,
    "TCP_USER_TIMEOUT": _SILENT_SECONDS * 1000,
}


class PooledDatabase:
    """What the stores on all database servers have in common. Each says what its error codes mean.

    The driver's coroutines are awaited in greenlets, as by SQLAlchemy's `AsyncEngine`. That comes with the ORM, which
    would take several megabytes in every worker.
    """

    errors: ErrorCodes
    _lock_timeout_ends_transaction = False
    _is_closed: Callable[[Any], bool] = methodcaller("is_closed")
    """Whether the driver knows that the server has closed this connection."""
    _when_late: tuple[float, Callable[[], None]] | None = None
    """What to call when a transaction has taken so many seconds."""
    has_autocommit = True

    def __init__(
        self,
        url: URL,
        engine: Engine,
        *,
        for_application: Callable[[], Engine],
        timeout_seconds: float | None = None,
    ) -> None:
        """`for_application` makes another engine for the application's own queries."""
        self.url = url
        self.in_flight = 0
        self._engine: Any = engine
        self._for_application = for_application
        self._async_engine: AsyncEngine | None = None
        self._timeout_seconds = timeout_seconds
        self._distrusted_at = 0.0
        self._turns = asyncio.Semaphore(baseline_connections(url))
        self._records = WeakSet[Any]()
        """The places of the pool that have had a connection."""
        self._most, self._overlaps, self._counted_since = 1, 0, time.monotonic()
        """Since then: the most connections that were in use at once, and how often more than one were."""
        self._has_ended = asyncio.Event()
        self._moved_at = 0.0
        """When a turn was last given back."""
        event.listen(engine, "do_connect", self._connect)
        event.listen(engine, "connect", self._note_connection)
        event.listen(engine, "checkout", self._check)

    @property
    def redacted_url(self) -> str:
        return redact_url(self.url)

    @property
    def engine(self) -> AsyncEngine:
        if self._async_engine is None:
            from sqlalchemy.ext.asyncio import AsyncEngine

            self._async_engine = AsyncEngine(self._for_application())
        return self._async_engine

    async def _answered(self, connected: Connected, work: Callable[[Connection], T], *, throttled: bool) -> T:
        def perform() -> T:
            with suppress_instrumentation(), connected() as connection:
                return work(connection)

        if time.monotonic() - self._counted_since > CLOSE_SPARE_SECONDS:
            await self.close_idle()
        loop = asyncio.get_running_loop()
        for attempt in range(1, RETRIES + 1):
            self.in_flight += 1
            turn = ExitStack()
            timers = [loop.call_later(*self._when_late)] if self._when_late else []
            try:
                if not throttled:
                    await self._turns.acquire()
                    turn.callback(self._turns.release)
                    timers.append(loop.call_later(SLOW_SECONDS, self._give_up, turn, timers))
                if self._engine.pool.checkedout():
                    self._overlaps += 1
                    if self._overlaps <= MANY_OVERLAPS:
                        await self._wait_briefly()
                    self._most = max(self._most, self._engine.pool.checkedout() + 1)
                async with asyncio.timeout(self._timeout_seconds):
                    return await greenlet_spawn(perform)
            except ActorJobsError:
                raise
            except Exception as error:
                is_retryable = isinstance(error, DBAPIError) and self.errors.code(error) in self.errors.retryable
                if attempt == RETRIES or not is_retryable:
                    raise self._translated(error) from error
            finally:
                self.in_flight -= 1
                self._has_ended.set()
                self._moved_at = time.monotonic()
                turn.close()
                for timer in timers:
                    timer.cancel()
            await asyncio.sleep(random.uniform(0.001, 0.01 * 2**attempt))
        raise AssertionError("unreachable")

    def _give_up(self, turn: ExitStack, timers: list[asyncio.TimerHandle]) -> None:
        """Not while others move on: more connections would only harm a server that is slow for all."""
        if (left := self._moved_at + SLOW_SECONDS - time.monotonic()) > 0:
            timers.append(asyncio.get_running_loop().call_later(left, self._give_up, turn, timers))
        else:
            self._moved_at = time.monotonic()
            turn.close()

    @property
    def _open(self) -> int:
        return sum(record.dbapi_connection is not None for record in self._records)

    async def _wait_briefly(self) -> None:
        """Wait for an open connection: a new one would take longer, and the server much more time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(BRIEF_SECONDS):
                while self._engine.pool.checkedout() >= max(self._open, 1):
                    self._has_ended.clear()
                    await self._has_ended.wait()

    async def close_idle(self) -> None:
        if time.monotonic() - self._counted_since >= SPARE_SECONDS:
            needed = self._most if self._overlaps > FEW_OVERLAPS else 1
            self._most, self._overlaps, self._counted_since = 1, 0, time.monotonic()
            if self._open > needed and not self._engine.pool.checkedout():
                with suppress(ActorJobsError, SQLAlchemyError):  # the server is away, and has no connection of ours
                    await greenlet_spawn(self._keep_only, needed)

    def _keep_only(self, needed: int) -> None:
        # The pool gives out open connections first, and of those the one that came back last.
        with suppress_instrumentation(), ExitStack() as taken:
            connections = [taken.enter_context(closing(self._engine.pool.connect())) for _ in range(self._open)]
            connections.sort(key=lambda one: LISTENS in one.info)
            for spare in connections[:-needed]:
                spare.invalidate()
            for kept in connections[-needed:]:
                kept.close()

    def _note_connection(self, _connection: Any, record: Any) -> None:
        record.info["connected_at"] = time.monotonic()
        self._records.add(record)

    def _translated(self, error: Exception) -> Exception:
        """The error as callers know it. An error that comes from neither the database nor the way to it is a bug of
        ours, and stays as it is."""
        if not isinstance(error, SQLAlchemyError | OSError | TimeoutError):
            return error
        if isinstance(error, DBAPIError):
            if self.errors.code(error) in self.errors.lock_timeout:
                return unavailable(error, self, LockTimeout)
            if self.errors.code(error) in self.errors.permission_denied:
                return permission_denied(error, self)
            if self.is_data_error(error):
                return value_rejected(error)
        if not isinstance(error, PoolTimeout) and time.monotonic() - self._distrusted_at > DISTRUST_SECONDS:
            # The server may be the wrong one by now: read-only after a fail-over, or without our prepared statements.
            self._distrusted_at = time.monotonic()
        found = unavailable(error, self)
        has_answer = isinstance(error, DBAPIError) and not error.connection_invalidated
        found.may_have_committed = not has_answer and not isinstance(error, PoolTimeout)
        return found

    def _connect(self, dialect: Any, _record: Any, arguments: Any, options: Any) -> Any:
        """Connect. Drivers raise errors of all kinds here, which all mean the same."""
        try:
            return dialect.connect(*arguments, **options)
        except Exception as error:
            raise unavailable(error, self) from error

    def _check(self, connection: Any, record: Any, _pooled: Any) -> None:
        """Have a connection replaced before it is used, if its server has closed it or an error came since it was
        made. This costs no round trip."""
        if record.info["connected_at"] <= self._distrusted_at or self._is_closed(connection.driver_connection):
            raise DisconnectionError

    async def wipe(self, *, erased: bool) -> str | None:
        return None

    def has_rolled_back(self, error: DBAPIError) -> bool:
        code = self.errors.code(error)
        return code in self.errors.retryable or (
            self._lock_timeout_ends_transaction and code in self.errors.lock_timeout
        )

    def is_data_error(self, error: DBAPIError) -> bool:
        """Whether the database will never keep one of the values."""
        raise NotImplementedError

    async def close(self) -> None:
        if self._async_engine is not None:
            await self._async_engine.dispose()
        await greenlet_spawn(self._engine.dispose)


def baseline_connections(url: URL) -> int:
    """How many connections a process takes turns on: a third of `pool_size`, but three if the pool has them."""
    size = int(str(url.query.get("pool_size", POOL_SIZE)))
    return max(size // 3, min(size, 3))


def pool_options(query: dict[str, Any]) -> dict[str, int | float]:
    """The pool that the option `pool_size` of an address asks for: at most so many connections, of which half stay open
    when they are not in use. `InvalidOption`."""
    size = str(query.pop("pool_size", POOL_SIZE))
    if not (size.isdecimal() and 2 <= int(size) <= 1000):
        raise InvalidOption("pool_size is the number of connections at most, from 2 to 1000")
    kept = (int(size) + 1) // 2
    # The last one used comes first: its session has the plans of our statements.
    return {
        "pool_size": kept,
        "max_overflow": int(size) - kept,
        "pool_timeout": POOL_TIMEOUT_SECONDS,
        "pool_use_lifo": True,
    }


def set_tcp_timeouts(driver_connection: Any) -> None:
    """Have the system end this connection if the server's host confirms nothing for six seconds, as after a power cut.
    Otherwise a statement would wait for its own, much longer time-out, and others behind it."""
    its = driver_connection._transport.get_extra_info("socket")
    if its.family not in (socket.AF_INET, socket.AF_INET6):
        return
    its.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _SOCKET_OPTIONS.items():
        if hasattr(socket, name):  # macOS has only some of them
            its.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
