"""Connection pooling and transaction retries for database servers."""

from __future__ import annotations

import asyncio
import random
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from operator import methodcaller
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar
from weakref import WeakSet

from sqlalchemy import Engine, event
from sqlalchemy.engine import URL, ExceptionContext
from sqlalchemy.exc import DBAPIError, DisconnectionError, SQLAlchemyError
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.util import await_only, greenlet_spawn

from actorjobs._compat.databases import get_transport
from actorjobs._model.retry import Exponential
from actorjobs._model.transaction import STORE_CONNECTION
from actorjobs._store.sql.credentials import CREDENTIAL_OPTIONS, CredentialSource
from actorjobs._store.sql.database import (
    STALL_CAUSE,
    Database,
    LockTimeout,
    permission_denied,
    unavailable_error,
    value_rejected,
)
from actorjobs._store.sql.error_codes import ErrorCodes
from actorjobs._support import platform
from actorjobs.errors import ActorJobsError, InvalidOption
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

C = TypeVar("C")
T = TypeVar("T")
Connected: TypeAlias = Callable[[], AbstractContextManager[C]]

POOL_SIZE = 10
POOL_TIMEOUT_SECONDS = 10.0
RETRY_BACKOFF = Exponential(0.02, jitter=0)
RETRIES = 8
SLOW_SECONDS = 1.0
"""The time after which a slow transaction releases its slot.

The slot is released only if no other transaction has finished in that time. Waiting
transactions can then open another connection.
"""
IDLE_CONNECTION_SECONDS = 8.0
"""The time after which `close_idle` closes connections that were not needed."""
LOW_CONTENTION_OVERLAPS = 10
"""The overlap count up to which `close_idle` keeps only one connection.

An overlap is a transaction that starts while another is using a connection.
"""
HIGH_CONTENTION_OVERLAPS = 40
"""The overlap count above which transactions stop waiting for an open connection."""
REUSE_WAIT_SECONDS = 0.05
"""The maximum time to wait for an open connection before opening another."""
CLOSE_IDLE_INTERVAL = 60.0
"""The interval at which transactions call `close_idle` in processes without a worker.

Workers call it with every heartbeat.
"""
IDLE_TRANSACTION_SECONDS = 60
"""The time after which the server ends one of the store's idle transactions.

This keeps a frozen process from holding its locks. Do not shorten the timeout. For up
to a minute after its last heartbeat, a worker counts as alive as long as its
connection stays open.
"""
LISTENER_KEY = "listens"
"""The `info` key that marks a connection as listening for notifications."""
INVALIDATION_INTERVAL = 1.0
"""The minimum interval between pool invalidations while errors persist."""

_TCP_TIMEOUT_SECONDS = 6
_SOCKET_OPTIONS = {
    "TCP_KEEPIDLE": _TCP_TIMEOUT_SECONDS // 2,
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": _TCP_TIMEOUT_SECONDS // 2,
    "TCP_USER_TIMEOUT": _TCP_TIMEOUT_SECONDS * 1000,
}


class PooledDatabase(Database):
    """The base class for database servers, whose subclasses supply the error codes.

    The driver's coroutines are awaited in greenlets, as in SQLAlchemy's `AsyncEngine`.
    That class is avoided because in SQLAlchemy 2.1 it imports the ORM, which would take
    several megabytes in every worker.
    """

    errors: ErrorCodes
    _is_closed: Callable[[Any], bool] = methodcaller("is_closed")
    """Return whether the driver has seen the server close a connection."""
    _slow_callback: tuple[float, Callable[[], None]] | None = None
    """A time in seconds, and a function to call when a transaction exceeds it."""
    has_autocommit = True

    def __init__(
        self,
        url: URL,
        engine: Engine,
        *,
        for_application: Callable[[], Engine],
        credentials: CredentialSource | None,
        connect_timeout_seconds: float,
        timeout_seconds: float,
    ) -> None:
        """Wrap `engine`. `for_application` creates the application's own engine.

        `timeout_seconds` is the limit on a statement or, with `has_timeout`, on a transaction.
        """
        self.url = url
        self._engine: Any = engine
        self._for_application = for_application
        self._credentials = credentials
        self._connect_timeout_seconds = connect_timeout_seconds
        self._async_engine: AsyncEngine | None = None
        self._timeout_seconds = timeout_seconds
        self._invalidated_at = 0.0
        self._is_topology_checked = False
        self._slots = asyncio.Semaphore(baseline_connections(url))
        self._records = WeakSet[Any]()
        """The pool's connection records that have been connected at least once."""
        self._peak_connections = 1
        """The peak number of connections in use since `_counted_since`."""
        self._overlaps = 0
        """The number of overlapping transactions since `_counted_since`."""
        self._counted_since = time.monotonic()
        self._transaction_ended = asyncio.Event()
        self._last_release_at = 0.0
        """The time at which a slot was last released."""
        event.listen(engine, "do_connect", self._connect)
        event.listen(engine, "connect", _record_connect_time)
        event.listen(engine, "connect", self._on_connect)
        event.listen(engine, "checkout", self._on_checkout)

    @property
    def engine(self) -> AsyncEngine:
        if self._async_engine is None:
            from sqlalchemy.ext.asyncio import AsyncEngine

            engine = self._for_application()
            event.listen(engine, "do_connect", self._set_credentials)
            event.listen(engine, "connect", _record_connect_time)
            event.listen(engine, "checkout", self._on_checkout)
            event.listen(engine, "handle_error", self._on_application_error)
            self._async_engine = AsyncEngine(engine)
        return self._async_engine

    async def _run_transaction(
        self, connected: Connected[C], work: Callable[[C], T], *, throttled: bool, has_timeout: bool = False
    ) -> T:
        def perform() -> T:
            with suppress_instrumentation(), connected() as connection:
                return work(connection)

        if time.monotonic() - self._counted_since > CLOSE_IDLE_INTERVAL:
            await self.close_idle()
        loop = asyncio.get_running_loop()
        for attempt in range(1, RETRIES + 1):
            self.in_flight += 1
            slot = ExitStack()
            timers = [loop.call_later(*self._slow_callback)] if self._slow_callback else []
            try:
                if not throttled:
                    await self._slots.acquire()
                    slot.callback(self._slots.release)
                    timers.append(loop.call_later(SLOW_SECONDS, self._release_slow_slot, slot, timers))
                if self._engine.pool.checkedout():
                    self._overlaps += 1
                    if self._overlaps <= HIGH_CONTENTION_OVERLAPS:
                        await self._wait_briefly()
                    self._peak_connections = max(self._peak_connections, self._engine.pool.checkedout() + 1)
                async with asyncio.timeout(self._timeout_seconds if has_timeout else None):
                    return await greenlet_spawn(perform)
            except ActorJobsError:
                raise
            except Exception as error:
                retryable = (*self.errors.retryable, *self.errors.stale_statement)
                is_retryable = isinstance(error, DBAPIError) and self.errors.code(error) in retryable
                if attempt == RETRIES or not is_retryable:
                    raise self._translate_error(error) from error
            finally:
                self.in_flight -= 1
                self._transaction_ended.set()
                self._last_release_at = time.monotonic()
                slot.close()
                for timer in timers:
                    timer.cancel()
            await asyncio.sleep(random.uniform(0.001, RETRY_BACKOFF.after(attempt, random.random)))
        raise AssertionError("unreachable")

    def _release_slow_slot(self, slot: ExitStack, timers: list[asyncio.TimerHandle]) -> None:
        """Release a slow transaction's slot, unless other transactions are finishing.

        If the server is slow for all transactions, more connections only add load.
        """
        remaining = self._last_release_at + SLOW_SECONDS - time.monotonic()
        if remaining > 0:
            timers.append(asyncio.get_running_loop().call_later(remaining, self._release_slow_slot, slot, timers))
        else:
            self._last_release_at = time.monotonic()
            slot.close()

    @property
    def _open_connections(self) -> int:
        return sum(record.dbapi_connection is not None for record in self._records)

    async def _wait_briefly(self) -> None:
        """Wait briefly for an open connection, because opening a new one costs more."""
        with suppress(TimeoutError):
            async with asyncio.timeout(REUSE_WAIT_SECONDS):
                while self._engine.pool.checkedout() >= max(self._open_connections, 1):
                    self._transaction_ended.clear()
                    await self._transaction_ended.wait()

    async def close_idle(self) -> None:
        if time.monotonic() - self._counted_since >= IDLE_CONNECTION_SECONDS:
            needed = self._peak_connections if self._overlaps > LOW_CONTENTION_OVERLAPS else 1
            self._peak_connections = 1
            self._overlaps = 0
            self._counted_since = time.monotonic()
            if self._open_connections > needed and not self._engine.pool.checkedout():
                # If the server is unreachable, there are no connections left to close.
                with suppress(ActorJobsError, SQLAlchemyError):
                    await greenlet_spawn(self._keep_only, needed)

    def _keep_only(self, needed: int) -> None:
        # The pool hands out open connections first, starting with the most recently
        # returned.
        with suppress_instrumentation(), ExitStack() as stack:
            connections = [
                stack.enter_context(closing(self._engine.pool.connect())) for _ in range(self._open_connections)
            ]
            connections.sort(key=lambda connection: LISTENER_KEY in connection.info)
            for spare in connections[:-needed]:
                spare.invalidate()
            for kept in connections[-needed:]:
                kept.close()

    def _on_connect(self, _connection: Any, record: Any) -> None:
        record.info[STORE_CONNECTION] = True
        self._records.add(record)

    def _translate_error(self, error: Exception) -> Exception:
        """Convert a database or network error to the store's exception types.

        Any other error is an internal bug and is returned unchanged.
        """
        if not isinstance(error, SQLAlchemyError | OSError | TimeoutError):
            return error
        if isinstance(error, DBAPIError):
            if self.errors.code(error) in self.errors.lock_timeout:
                return unavailable_error(error, self, LockTimeout)
            if self.errors.code(error) in self.errors.permission_denied:
                self._on_permission_denied()
                return permission_denied(error, self)
            if self.is_data_error(error):
                return value_rejected(error)
        if not isinstance(error, PoolTimeout):
            # After a failover, the server may be read-only or lack the prepared statements.
            self._replace_connections()
        translated = unavailable_error(_explain_timeout(error, self._timeout_seconds), self)
        has_response = isinstance(error, DBAPIError) and not error.connection_invalidated
        translated.may_have_committed = not has_response and not isinstance(error, PoolTimeout)
        return translated

    def _replace_connections(self) -> None:
        if time.monotonic() - self._invalidated_at > INVALIDATION_INTERVAL:
            self._invalidated_at = time.monotonic()

    def _on_permission_denied(self) -> None:
        # Dropping a temporary user revokes its privileges but leaves its sessions open.
        if self._credentials is not None:
            self._replace_connections()

    def _on_application_error(self, context: ExceptionContext) -> None:
        if self.errors.code(context.original_exception) in self.errors.permission_denied:
            self._on_permission_denied()

    def _set_credentials(self, _dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
        """Put the current credentials in the driver's arguments for a new connection."""
        if self._credentials is not None:
            self.url = await_only(self._credentials.renew(self.url, self._connect_timeout_seconds))
            for name, value in (("user", self.url.username), ("password", self.url.password)):
                if value:
                    options[name] = value
                else:
                    options.pop(name, None)
        if not CREDENTIAL_OPTIONS.isdisjoint(self.url.query):
            try:
                options.update(self._load_credential_files(dict(self.url.query)))
            except InvalidOption as error:  # The files were valid at startup, so they are being rewritten.
                raise unavailable_error(error, self) from None

    def _load_credential_files(self, query: dict[str, Any]) -> dict[str, Any]:
        """Return the driver's arguments for the `CREDENTIAL_OPTIONS` in a URL's query."""
        raise NotImplementedError

    def _connect(self, dialect: Any, record: Any, arguments: Any, options: Any) -> Any:
        """Connect, converting any of the driver's many errors to `StoreUnavailable`."""
        self._set_credentials(dialect, record, arguments, options)
        try:
            with ExitStack() as on_error:
                connection = dialect.connect(*arguments, **options)
                on_error.callback(dialect.do_terminate, connection)
                # Only startup is rejected. Later, the error would be blamed on whichever run needed a connection.
                if not self._is_topology_checked:
                    self._check_topology(connection, lambda: dialect.connect(*arguments, **options))
                    self._is_topology_checked = True
                self._configure(connection)
                on_error.pop_all()
                return connection
        except InvalidOption:
            raise
        except Exception as error:
            raise unavailable_error(_explain_timeout(error, self._connect_timeout_seconds), self) from error

    def _check_topology(self, dbapi_connection: Any, connect: Callable[[], Any]) -> None:
        """Raise `InvalidOption` if the server, its cluster, or a proxy is unsupported."""
        raise NotImplementedError

    def _configure(self, dbapi_connection: Any) -> None:
        """Apply the store's session settings to a new connection."""
        raise NotImplementedError

    def _on_checkout(self, connection: Any, record: Any, _pooled: Any) -> None:
        """Discard a connection that the server closed or that predates an error.

        The check does not need a round trip.
        """
        if record.info["connected_at"] <= self._invalidated_at or self._is_closed(connection.driver_connection):
            raise DisconnectionError

    async def close(self) -> None:
        if self._async_engine is not None:
            await self._async_engine.dispose()
        await greenlet_spawn(self._engine.dispose)


def _explain_timeout(error: Exception, seconds: float) -> Exception:
    """Replace asyncio's `TimeoutError`, which has no message, and return any other error."""
    if not isinstance(error, TimeoutError) or error.args:
        return error
    return TimeoutError(f"No response within {seconds:g} s. {STALL_CAUSE}")


def _record_connect_time(_connection: Any, record: Any) -> None:
    record.info["connected_at"] = time.monotonic()


def baseline_connections(url: URL) -> int:
    """Return the number of pooled connections that a process normally uses.

    This is a third of `pool_size`, but at least three if the pool is large enough.
    """
    size = int(str(url.query.get("pool_size", POOL_SIZE)))
    return max(size // 3, min(size, 3))


def set_tcp_timeouts(driver_connection: Any, overrides: Mapping[str, int] | None = None) -> None:
    """Make the OS close the connection after six seconds without acknowledgments.

    If the server's host loses power, a statement would otherwise wait for its own, much
    longer timeout and delay the statements queued behind it. `overrides` maps the names
    of socket options to other values.
    """
    sock = get_transport(driver_connection).get_extra_info("socket")
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    options = {**_SOCKET_OPTIONS, **(overrides or {})}
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, options.pop("SO_KEEPALIVE", 1))
    for name, value in options.items():
        platform.set_tcp_option(sock, name, value)


def pool_options(query: dict[str, Any]) -> dict[str, int | float]:
    """Remove `pool_size` from a URL's query and return SQLAlchemy's pool options.

    `pool_size` is the maximum number of connections. Half of them stay open when idle.

    Raises:
        InvalidOption: `pool_size` is not an integer between 2 and 1000.
    """
    size = str(query.pop("pool_size", POOL_SIZE))
    if not (size.isdecimal() and 2 <= int(size) <= 1000):
        raise InvalidOption("pool_size (the maximum number of connections) must be an integer between 2 and 1000.")
    kept = (int(size) + 1) // 2
    # Reuse the most recent connection first, because its session has cached query
    # plans.
    return {
        "pool_size": kept,
        "max_overflow": int(size) - kept,
        "pool_timeout": POOL_TIMEOUT_SECONDS,
        "pool_use_lifo": True,
    }
