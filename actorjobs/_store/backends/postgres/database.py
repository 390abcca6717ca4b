"""PostgreSQL through asyncpg.

`LISTEN` and `NOTIFY` wake workers early: a notification that is lost costs one polling interval. Our own commits send
`NOTIFY` afterwards, in a transaction of its own, because transactions that hold one commit one at a time.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import methodcaller
from typing import Any, NamedTuple, TypeVar
from weakref import WeakSet

from sqlalchemy import Connection, Engine, TextClause, create_engine, event, text
from sqlalchemy.engine import URL
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool
from sqlalchemy.util import await_only, greenlet_spawn

from actorjobs._store.backends.postgres.dialect import CHANNEL, NOTIFY, direct_connection_query, notify_parameters
from actorjobs._store.backends.postgres.errors import ERRORS
from actorjobs._store.backends.postgres.failover import HOST_TIMEOUT_SECONDS, close_unresponsive, connect
from actorjobs._store.schema.columns import EARLIEST, LATEST, MICROSECOND
from actorjobs._store.sql.database import OnError, Only, OnNotification, Works, in_background
from actorjobs._store.sql.pooled import ABANDONED_SECONDS, LISTENS, Connected, PooledDatabase, pool_options
from actorjobs._tasks import start_task, wait_for_event
from actorjobs.errors import ActorJobsError, InvalidOption, StoreUnavailable
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

T = TypeVar("T")

STATEMENT_TIMEOUT_SECONDS = 30.0
CONNECT_TIMEOUT_SECONDS = 10.0
ECHO_SECONDS = 5.0
"""How long our own notifications may take before they count as lost."""
ECHO_TRIES = 5
LISTEN_CHECK_SECONDS = 20.0
"""How often a connection that hears nothing is checked."""
_SESSION = {
    "default_transaction_isolation": "read committed",
    "enable_seqscan": "off",
    "jit": "off",
    "idle_in_transaction_session_timeout": f"{ABANDONED_SECONDS}s",
}
_IF_READ_COMMITTED = "SELECT WHERE current_setting('default_transaction_isolation') = 'read committed'"
_ECHO = "-/"
"""A topic in no namespace."""
_LOST_STATEMENT = frozenset({"26000", "42P05"})
_ABOUT_VALUES = ("22", "23", "54")
"""The classes of SQLSTATEs that are about the values of a statement: data, constraints, limits."""
DEFAULT_PORT = 5432
_SSL_MODES = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
_SESSION_ATTRIBUTES = ("any", "read-write", "read-only", "primary", "standby", "prefer-standby")
_OPTIONS = ("sslmode", "prepared_statements", "target_session_attrs", "application_name", "pool_size", "listen")


class _Direct:
    """Executes text statements by the driver itself, each committed at once, or all of them on one connection of the
    pool. Other statements go by SQLAlchemy.

    For a group of fifty runs SQLAlchemy's own work, from the connection to the result, costs as much as the statement.
    """

    def __init__(self, engine: Engine, pooled: Any = None) -> None:
        self._engine = engine
        self._pooled = pooled
        self._compiled: dict[TextClause, tuple[str, tuple[str, ...]]] = {}

    def execute(self, statement: Any, values: Any = None) -> Any:
        if not isinstance(statement, TextClause):
            with self._engine.connect() as connection:
                return connection.execute(statement, values).freeze()()
        if statement not in self._compiled:
            compiled: Any = statement.compile(dialect=self._engine.dialect)
            self._compiled[statement] = (str(compiled), tuple(compiled.positiontup))
        sql, names = self._compiled[statement]
        pooled: Any = self._pooled or self._engine.pool.connect()
        driver = pooled.driver_connection
        try:
            return await_only(driver.fetch(sql, *[values[name] for name in names]))
        except BaseException as error:
            is_answer = hasattr(error, "sqlstate") or isinstance(error, ValueError)
            is_lost = driver.is_closed() or not is_answer  # canceled or timed out: the connection may still be busy
            if is_lost:
                pooled.invalidate(error)
            if not isinstance(error, Exception) or isinstance(error, TimeoutError | OSError):
                raise
            raise DBAPIError(sql, None, error, hide_parameters=True, connection_invalidated=is_lost) from error
        finally:
            if self._pooled is None:
                pooled.close()

    @contextmanager
    def begin(self) -> Generator[Any]:
        """A transaction of text statements."""
        pooled: Any = self._engine.pool.connect()
        try:
            on_connection = _Direct(self._engine, pooled)
            on_connection._compiled = self._compiled
            on_connection.execute(_BEGIN)
            try:
                yield on_connection
            except BaseException:
                if pooled.is_valid:
                    on_connection.execute(_ROLLBACK)
                raise
            on_connection.execute(_COMMIT)
        finally:
            pooled.close()


_BEGIN, _COMMIT, _ROLLBACK = text("BEGIN ISOLATION LEVEL READ COMMITTED"), text("COMMIT"), text("ROLLBACK")


_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)


def _time_written(at: datetime) -> tuple[int]:
    return ((at - _EPOCH) // MICROSECOND,)


def _time_read(micros: tuple[int]) -> datetime:
    try:
        return _EPOCH + timedelta(microseconds=micros[0])
    except OverflowError:
        return LATEST if micros[0] > 0 else EARLIEST


async def _connected(on_other_isolation: Callable[[], None], /, **options: Any) -> Any:
    """A connection whose plans go by index, and that can read every time that PostgreSQL can keep.

    A plan is kept for as long as the connection has no new statistics. Made on an empty table it would read the whole
    table, and go on doing so when a hundred thousand runs have come. Behind a proxy the settings
    would change the sessions of other programs.

    Calls `on_other_isolation` if the session's default isolation level is still not READ COMMITTED.
    """
    connection = await connect(**options)
    try:
        # Else one time after the year 9999 makes a whole result unreadable.
        await connection.set_type_codec(
            "timestamptz", schema="pg_catalog", format="tuple", encoder=_time_written, decoder=_time_read
        )
        settings = ", ".join(f"set_config('{name}', '{value}', false)" for name, value in _SESSION.items())
        if (
            await connection.execute(f"{direct_connection_query(connection, settings)}; {_IF_READ_COMMITTED}")
            != "SELECT 1"
        ):
            on_other_isolation()
    except BaseException:
        connection.terminate()
        raise
    return connection


class PostgresDatabase(PooledDatabase):
    """A pool of connections to one PostgreSQL database."""

    errors = ERRORS
    _lock_timeout_ends_transaction = True

    def __init__(self, url: URL) -> None:
        address, options, pool, listen = _driver_settings(url)
        level = "READ COMMITTED"  # whatever the server's default is: a statement has to see what is committed by then
        options_of_ours = options | {"async_creator_fn": partial(_connected, self._disable_autocommit)}
        engine = create_engine(address, isolation_level=level, connect_args=options_of_ours, **pool)
        super().__init__(url, engine, for_application=lambda: create_engine(address, connect_args=options, **pool))
        self._has_prepared = self.has_autocommit = "statement_cache_size" not in options
        committing = engine.execution_options(isolation_level="AUTOCOMMIT")
        self._direct = _Direct(committing)
        self._reading = committing if self._has_prepared else engine
        self._listening = engine
        if listen is not None:
            self._listening = create_engine(address, poolclass=NullPool, connect_args=options | listen)
            event.listen(self._listening, "do_connect", self._connect)
        self._notifying: asyncio.Task[None] | None = None
        self._news: dict[str, float] = {}
        if isinstance(options.get("host"), list):
            self._when_late = HOST_TIMEOUT_SECONDS, self._check_servers
        self._connections = WeakSet[Any]()
        self._checking: asyncio.Task[None] | None = None
        event.listen(engine, "connect", self._remember)

    def _disable_autocommit(self) -> None:
        """Run every statement in a transaction that names its isolation level.

        A pooler's server sessions are shared with other clients, so their default must
        not be changed, and a single statement cannot choose its own level.
        """
        self.has_autocommit = False
        self._reading = self._engine

    def _translated(self, error: Exception) -> Exception:
        # A dying connection. Older SQLAlchemy lets these through.
        if type(error).__name__ in ("InternalClientError", "ConnectionDoesNotExistError"):
            error = ConnectionError(error)
        found = super()._translated(error)
        if isinstance(error, DBAPIError) and ERRORS.code(error) in _LOST_STATEMENT and self._has_prepared:
            return StoreUnavailable(f"{found}. Behind a PgBouncer add ?prepared_statements=off to the store's address")
        return found

    def is_data_error(self, error: DBAPIError) -> bool:
        state = ERRORS.code(error)
        # Without a state it is the driver that cannot send the value.
        return state.startswith(_ABOUT_VALUES) if isinstance(state, str) else isinstance(error.orig, ValueError)

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        """Each statement sees what is committed by then, also in a transaction: so none is begun."""
        return await self._answered(self._reading.connect, work, throttled=throttled)

    async def write(self, work: Callable[[Connection], T], *, only: Only | None = None, throttled: bool = False) -> T:
        connected: Connected = self._engine.begin
        if only == "one statement" and self.has_autocommit:  # else a proxy may take two servers for its two halves
            # One round trip instead of three: no BEGIN before the statement, no COMMIT after it.
            connected = partial(nullcontext, self._direct)
        elif only == "text" and self._has_prepared:
            connected = self._direct.begin
        elif only == "one write" and self.has_autocommit:
            connected = self._reading.connect
        return await self._answered(connected, work, throttled=throttled)

    def _remember(self, connection: Any, _record: Any) -> None:
        self._connections.add(connection.driver_connection)

    def _check_servers(self) -> None:
        if self._checking is None or self._checking.done():
            self._checking = start_task(close_unresponsive([*self._connections]), name="actorjobs-check-servers")

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        return in_background(partial(self._listen, on_notification))

    async def _listen(self, on_notification: OnNotification, works: Works) -> None:
        """Keep one connection listening. While there is none, workers find new runs by polling."""
        while True:
            with suppress_instrumentation():
                await self._listen_once(on_notification, works)
            on_notification(None)
            await asyncio.sleep(random.uniform(0.02, 0.2))  # soon: a canceled statement may have closed it

    async def _listen_once(self, on_notification: OnNotification, works: Works) -> None:
        """A connection of the pool that leads to the server itself goes back there: it listens between transactions."""
        ended, heard = asyncio.Event(), asyncio.Event()

        def on_end(_connection: Any) -> None:
            ended.set()

        def on_notify(_connection: Any, _pid: int, _channel: str, text: str) -> None:
            heard.set()
            if text != _ECHO and not ended.is_set():
                on_notification(text)

        pooled: Any = None
        try:
            async with self._turns:
                pooled = await greenlet_spawn(self._listening.pool.connect)
                raw = pooled.driver_connection
                raw.add_termination_listener(on_end)
                await raw.add_listener(CHANNEL, on_notify)
                if (
                    self._listening is self._engine
                    and await raw.execute(direct_connection_query(raw, "")) == "SELECT 1"
                ):
                    pooled.info[LISTENS] = True
                    shared, pooled = pooled, None
                    await greenlet_spawn(shared.close)
            on_notification(None)
            if pooled is not None:
                await self._check_echo(heard, ended)
            while not ended.is_set():
                works()
                # A proxy may drop the idle connection without telling either end. All workers hear the echo of one.
                heard.clear()
                await wait_for_event(ended, LISTEN_CHECK_SECONDS * random.uniform(1.0, 1.5))
                if not heard.is_set():
                    await self._check_echo(heard, ended)
        except StoreUnavailable:
            if pooled is None:  # it may be in use, so the pool has to replace it
                self._distrusted_at = time.monotonic()
            raise
        finally:
            ended.set()
            if pooled is not None:
                await greenlet_spawn(pooled.invalidate)

    async def _check_echo(self, heard: asyncio.Event, ended: asyncio.Event) -> None:
        """`StoreUnavailable` if our own notifications do not arrive. One may be lost while the server restarts."""
        failure: StoreUnavailable | None = None
        for _ in range(ECHO_TRIES):
            try:
                await self.write(
                    methodcaller("execute", NOTIFY, notify_parameters({_ECHO: math.inf})), only="one statement"
                )
                failure = None
            except StoreUnavailable as error:
                failure = error
            if await wait_for_event(heard, ECHO_SECONDS / ECHO_TRIES) or ended.is_set():
                return
        if failure is not None:  # an unsent notification says nothing about the listener
            raise failure
        if self._listening is not self._engine:
            raise StoreUnavailable(
                "PostgreSQL's notifications do not arrive at the listen= address, so runs start up to a second late. "
                "Check that listen= names the primary server itself, not a pooler"
            )
        raise StoreUnavailable(
            "PostgreSQL's notifications do not arrive, as behind PgBouncer: runs start up to a second late. Add "
            "?listen=HOST:PORT of the server itself to the store's address"
        )

    def notify(self, topic: str, count: float) -> None:
        """Notify workers that listen, at most every two milliseconds."""
        self._news[topic] = self._news.get(topic, 0) + count
        if self._notifying is None or self._notifying.done():
            self._notifying = start_task(self._notify(), name="actorjobs-notify")

    async def _notify(self) -> None:
        while self._news:
            values, self._news = notify_parameters(self._news), {}
            with suppress(ActorJobsError):
                await self.write(methodcaller("execute", NOTIFY, values), only="one statement")
            await asyncio.sleep(0.002)

    async def close(self) -> None:
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.wait({self._checking})
        if self._notifying is not None:
            with suppress(BaseException):
                await asyncio.wait({self._notifying}, timeout=1.0)
        if self._listening is not self._engine:
            await greenlet_spawn(self._listening.dispose)
        await super().close()


class _Settings(NamedTuple):
    """What an address says, in the words of the driver."""

    url: URL
    options: dict[str, Any]
    pool: dict[str, int | float]
    listen: dict[str, Any] | None
    """What is different for the connection that listens."""


def _driver_settings(url: URL) -> _Settings:
    """What libpq's users write in the query string, and options of our own. `InvalidOption`."""
    if url.database in (None, ""):
        raise InvalidOption("the store's address names no database: postgresql://user:password@host/database")
    query = dict(url.query)
    options: dict[str, Any] = {
        "async_creator_fn": connect,
        "timeout": CONNECT_TIMEOUT_SECONDS,
        "command_timeout": STATEMENT_TIMEOUT_SECONDS,
        "server_settings": {"application_name": query.pop("application_name", "actorjobs")},
    }
    if (mode := _one_of(query, "sslmode", _SSL_MODES)) is not None:
        options["ssl"] = mode
    if _one_of(query, "prepared_statements", ("on", "off")) == "off":
        # For PgBouncer in transaction mode, where a prepared statement may be gone at the next use.
        options |= {"statement_cache_size": 0, "prepared_statement_cache_size": 0}
    port = query.pop("port", url.port or DEFAULT_PORT)
    hosts = query.pop("host", url.host)
    session = _one_of(query, "target_session_attrs", _SESSION_ATTRIBUTES)
    if isinstance(hosts, tuple):
        options |= _hosts(hosts, port) | {"timeout": HOST_TIMEOUT_SECONDS}
        session = session or "read-write"  # of several servers only one takes writes
    elif hosts is not None:
        options |= {"host": hosts, "port": int(str(port))}
    if session is not None:
        options["target_session_attrs"] = session
    listen = query.pop("listen", None)
    pool = pool_options(query)
    if query:
        raise InvalidOption(
            f"unknown option {sorted(query)[0]!r} in the store's address: it takes {', '.join(_OPTIONS)}"
        )
    return _Settings(
        url=url.set(drivername="postgresql+asyncpg", query={}),
        options=options,
        pool=pool,
        listen=None if listen is None else _hosts((str(listen),), port),
    )


def _one_of(query: dict[str, Any], name: str, known: Sequence[str]) -> str | None:
    value: str | None = query.pop(name, None)
    if value is not None and value not in known:
        raise InvalidOption(f"{name} is one of {', '.join(known)}")
    return value


def _hosts(hosts: Sequence[str], port: Any) -> dict[str, Any]:
    """`host` or `host:port`, each tried in turn."""
    found = [host.rpartition(":") if ":" in host and not host.endswith("]") else (host, "", port) for host in hosts]
    if not all(host and str(number).isdecimal() and 0 < int(number) < 65536 for host, _, number in found):
        raise InvalidOption("a host of the store's address, or of listen=, is a name or name:port (1 to 65535)")
    return {"host": [host.strip("[]") for host, _, _ in found], "port": [int(number) for _, _, number in found]}
