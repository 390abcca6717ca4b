"""A database through the connections of an application that has no event loop, such as Django's.

Nothing here connects, commits or rolls back. Each transaction is a part of the one that the application has open.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar

from sqlalchemy import Connection, create_engine
from sqlalchemy.dialects import registry
from sqlalchemy.engine import URL
from sqlalchemy.exc import DatabaseError, DataError, DBAPIError, IntegrityError
from sqlalchemy.pool import NullPool

from actorjobs._store.backends.registry import BACKENDS, BY_SCHEME
from actorjobs._store.sql.database import OnError, Only, OnNotification, unavailable, value_rejected
from actorjobs.errors import ActorJobsError, InvalidOption, StoreUnavailable
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")


def _borrowing(dialect: Any) -> Any:
    """The dialect, but it leaves each connection and its transaction to their owner."""

    def leave(_dialect: object, _connection: object = None) -> None: ...

    left = ("on_connect", "do_begin", "do_commit", "do_rollback", "do_close", "do_terminate")
    return type(dialect.__name__, (dialect,), {"supports_statement_cache": True, **dict.fromkeys(left, leave)})


class ExternalDatabase:
    """A `Database` whose methods never wait: see `answer`."""

    def __init__(
        self,
        backend: str,
        driver: str,
        name: str,
        connection: Callable[[], Any],
        atomic: Callable[[], AbstractContextManager[Any]],
        renew: Callable[[], bool],
        after_commit: Callable[[Callable[[], object]], object],
    ) -> None:
        """`backend` is like "postgresql", `driver` the name of the driver's module, `name` that of the database.
        `connection()` gives the driver's connection of the calling thread, and `atomic()` is a transaction on it, or a
        savepoint inside of one. `renew()` replaces a connection that is lost; False if a transaction is open on it.
        `after_commit(call)` calls the function once the transaction of the calling thread is committed, or at once
        without one."""
        if backend not in BY_SCHEME or driver not in BY_SCHEME[backend].external_drivers:
            by_extra = sorted(BACKENDS, key=attrgetter("extra"))
            drivers = ", ".join(module for supported in by_extra for module in supported.external_drivers)
            raise InvalidOption(f"no store speaks {backend} through {driver}: use one of {drivers}")
        self._backend = BY_SCHEME[backend]
        self.errors = self._backend.errors
        dialect = _borrowing(registry.load(f"{backend}.{self._backend.external_drivers[driver]}"))
        registry.impls[f"{backend}.borrowed"] = lambda: dialect
        self.url = URL.create(f"{backend}+borrowed", database=name)
        self.in_flight = 0  # here nothing goes on while a transaction is open
        self.has_autocommit = False
        self._engine = create_engine(self.url, creator=connection, poolclass=NullPool, **self._backend.external_options)
        self._atomic = atomic
        self._renew = renew
        self._after_commit = after_commit
        self._untold = threading.local()
        """For each topic, how many runs this thread has not told of yet. After a rollback these are too many."""

    @property
    def redacted_url(self) -> str:
        return self._backend.redact_url(self.url)

    @property
    def engine(self) -> AsyncEngine:
        raise InvalidOption("this store uses the application's own connections")

    @contextmanager
    def begin(self) -> Generator[Connection]:
        """A transaction, or a savepoint in the one that is open in this thread."""
        with self._atomic(), self._engine.begin() as connection:
            yield connection

    def write_sync(self, work: Callable[[Connection], T]) -> T:
        """`write` for code that is not async."""
        return self._answered(self.begin, work)

    async def write(self, work: Callable[[Connection], T], *, only: Only | None = None, throttled: bool = False) -> T:
        return self.write_sync(work)

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        return self._answered(self._engine.connect, work)

    def _answered(
        self, connected: Callable[[], AbstractContextManager[Connection]], work: Callable[[Connection], T]
    ) -> T:
        for is_last in (False, True):
            try:
                with suppress_instrumentation(), connected() as connection:
                    return work(connection)
            except (IntegrityError, DataError) as error:
                if not self.is_data_error(error):
                    raise unavailable(error, self) from error
                raise value_rejected(error) from error
            except Exception as error:
                if isinstance(error, ActorJobsError) and not isinstance(error, StoreUnavailable):
                    raise
                # If the commit was lost, the same run is dispatched again, which makes no second one.
                if not is_last and self._renew():
                    continue
                if isinstance(error, DatabaseError):
                    found = unavailable(error, self)
                    found.may_have_committed = is_last  # by the first try
                    raise found from error
                if isinstance(error, StoreUnavailable):
                    error.may_have_committed = is_last
                raise
        raise AssertionError("unreachable")

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        raise InvalidOption("this store belongs to an application without an event loop: nothing can listen here")

    def notify(self, topic: str, count: float) -> None:
        """After the commit, because PostgreSQL commits transactions with a notification one at a time. If there were
        several in the transaction, one is sent for all."""
        if (send := self._backend.external_notify) is not None:
            self._untold.__dict__[topic] = self._untold.__dict__.get(topic, 0) + count
            self._after_commit(partial(self._tell, send, topic))

    def _tell(self, send: Callable[[Connection, str, float], None], topic: str) -> None:
        if count := self._untold.__dict__.pop(topic, 0):
            with suppress(ActorJobsError):  # workers find the run by polling
                self.write_sync(lambda connection: send(connection, topic, count))

    async def wipe(self, *, erased: bool) -> str | None:
        return None

    def has_rolled_back(self, error: DBAPIError) -> bool:
        return self.errors.code(error) in self.errors.retryable

    def is_data_error(self, error: DBAPIError) -> bool:
        is_stale = self.errors.code(error) in self.errors.stale_sequence
        return isinstance(error, IntegrityError | DataError) and not is_stale

    async def close_idle(self) -> None: ...

    async def close(self) -> None: ...


def resolve_sync(work: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that never waits, such as a method of a store on a `ExternalDatabase`."""
    try:
        work.send(None)
    except StopIteration as done:
        return done.value  # type: ignore[no-any-return]
    work.close()
    raise RuntimeError("this had to wait for an event loop")
