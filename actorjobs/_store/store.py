"""The store: runs, workers and queues of one namespace in a SQLite, PostgreSQL, MariaDB or MySQL database.

Each duty is a class in a file of its own. `dispatches.insert`, `attempts.claim_due` and `attempts.settle` have
statements for each database, because every run pays for them. Everything else is SQLAlchemy Core, written once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from typing import TYPE_CHECKING

from actorjobs._store.admin.audit import AuditStore
from actorjobs._store.admin.bulk_operations import OperationStore
from actorjobs._store.admin.key_rotation import Rotator
from actorjobs._store.admin.privacy import PrivacyStore
from actorjobs._store.admin.runs import RunStore
from actorjobs._store.admin.sessions import SessionStore
from actorjobs._store.backends.registry import get_backend, open_database
from actorjobs._store.context import MAX_CONCURRENT_REQUESTS, StoreContext
from actorjobs._store.engine.attempts import Attempts
from actorjobs._store.engine.dispatches import Dispatches
from actorjobs._store.engine.workers import Workers
from actorjobs._store.limits.breakers import BreakerHook
from actorjobs._store.limits.claims import PartitionClaimer
from actorjobs._store.limits.keys import KeyLocks
from actorjobs._store.limits.overrides import LimitStore
from actorjobs._store.queues.state import QueueStore
from actorjobs._store.records import Notification
from actorjobs._store.retention import Retention
from actorjobs._store.schedules import ScheduleStore
from actorjobs._store.search.error_groups import ErrorGroups
from actorjobs._store.search.statistics import Statistics
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.sql.database import Database, OnError
from actorjobs._store.sql.diagnostics import FileInfo, ServerInfo
from actorjobs._store.sql.migrate import check_schema, current_version, downgrade_schema, read_identity
from actorjobs._store.user_transactions import UserTransactions
from actorjobs._store.workflows.admission import Admission
from actorjobs._store.workflows.batches import BatchStore
from actorjobs._store.workflows.dependencies import DependencyStore
from actorjobs._store.workflows.steps import EarlyMessages, Steps
from actorjobs._store.workflows.uniqueness import yield_to_newer_run
from actorjobs._support.clock import Clock
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


class Store:
    """The durable record of one namespace.

    Methods that take a sequence commit it in one transaction; their answers come in the same order. All methods raise
    `StoreUnavailable` when the database does not answer.
    """

    def __init__(
        self,
        *,
        database: Database,
        namespace: str,
        clock: Clock,
        max_concurrent_requests: int = MAX_CONCURRENT_REQUESTS,
        cipher: Cipher | None = None,
    ) -> None:
        self.cipher = cipher = cipher or Cipher()
        core = StoreContext(
            backend=get_backend(database.url),
            database=database,
            namespace=namespace,
            clock=clock,
            max_concurrent_requests=max_concurrent_requests,
            cipher=cipher,
        )
        callers = UserTransactions(core)
        self.dispatches = Dispatches(core, callers, Admission(core))
        key_locks = KeyLocks(core)
        self.attempts = Attempts(
            core,
            callers,
            claimer=PartitionClaimer(core, key_locks),
            hooks=[BreakerHook(core, key_locks), EarlyMessages(core)],
            resolve_conflict=yield_to_newer_run,
        )
        self.workers = Workers(core)
        self.queues = QueueStore(core)
        self.runs = RunStore(core)
        self.steps = Steps(core, callers)
        self.retention = Retention(core)
        self.schedules = ScheduleStore(core, self.dispatches)
        self.dependencies = DependencyStore(core)
        self.limits = LimitStore(core)
        self.batches = BatchStore(core)
        self.privacy = PrivacyStore(core)
        self.statistics = Statistics(core)
        self.errors = ErrorGroups(core)
        self.audit = AuditStore(core, callers)
        self.operations = OperationStore(core)
        self.sessions = SessionStore(core)
        self.has_notifications = core.dialect.has_notifications
        """Whether `notify` reaches other processes."""
        self._context = core
        self._database = database
        self._is_open = False

    def __repr__(self) -> str:
        return f"Store({self.url!r}, namespace={self._context.namespace!r})"

    @property
    def url(self) -> str:
        """The store's address without its password."""
        return self._database.redacted_url

    @property
    def is_idle(self) -> bool:
        """Whether no transaction of ours is under way."""
        return self._database.in_flight == 0

    @property
    def engine(self) -> AsyncEngine:
        """An ordinary SQLAlchemy engine on the same database, for the application's own queries."""
        return self._database.engine

    @property
    def has_one_writer(self) -> bool:
        """Whether everybody waits while one transaction writes."""
        return self._context.dialect.max_insert_size is not None

    @property
    def busy_connections(self) -> int:
        """How many connections to the database server a busy worker process has. 0 on SQLite."""
        return self._context.backend.busy_connections(self._database.url)

    @property
    def has_autocommit(self) -> bool:
        """Whether a heartbeat holds no lock while the event loop that sent it is blocked."""
        return self._database.has_autocommit

    def listen(self, on_notification: Callable[[Notification], None]) -> AbstractAsyncContextManager[OnError]:
        """Call `on_notification` whenever another process may have committed something. The context gives a function that says
        why this does not work at present."""

        def heard(text: str | None) -> None:
            topic, *workers = (text or "").split(" ")
            namespace, _, queue = topic.rpartition("/")
            if namespace in ("", self._context.namespace):
                on_notification(Notification(queue if namespace else None, workers))

        return self._database.listen(heard)

    def notify(self, queue: str, count: float = math.inf) -> None:
        """Tell other processes that listen that `count` runs are due in this queue. For a few runs only a few of its
        workers are named. The queue "" tells all workers that settings have changed."""
        self._database.notify(f"{self._context.namespace}/{queue}", count)

    async def open(self, *, migrate: bool | None = None) -> None:
        """Connect and check the schema (`SchemaOutdated`). Does nothing when the store is open. By default, only SQLite
        is migrated."""
        if not self._is_open:
            await self.check_schema(migrate=self._context.dialect.auto_migrate if migrate is None else migrate)
            self._context.identity = await self._database.read(read_identity)
            self._is_open = True

    async def close(self) -> None:
        self._is_open = False
        await self._database.close()

    async def migrate(self) -> None:
        """Bring the database's schema to the version that this code needs."""
        await self.check_schema(migrate=True)

    async def downgrade(self) -> None:
        """Bring the database's schema to the version before the present one. `InvalidOption` if there is none."""
        await downgrade_schema(self._database, self._context.dialect)

    async def check_schema(self, *, migrate: bool = False) -> None:
        """`SchemaOutdated` unless this code can work with the database's schema, or can upgrade it and may."""
        await check_schema(self._database, self._context.dialect, migrate=migrate)

    async def schema_version(self) -> str | None:
        """The version that the database is at; None when it has no tables of ours."""
        return await self._database.read(current_version)

    async def now(self) -> datetime:
        """The time that the runs of this store go by."""
        return await self._database.read(self._context.now)

    def rotator(self, *, decrypt: bool, dry_run: bool) -> Rotator:
        """See `Runtime.rotate_keys`. `InvalidOption` without keys."""
        if self.cipher.keys is None:
            raise InvalidOption("there are no keys: set Runtime(encryption=...) or ACTORJOBS_ENCRYPTION_KEYS")
        return Rotator(self._context, self.cipher.keys, decrypt=decrypt, dry_run=dry_run)

    async def file_info(self) -> FileInfo | None:
        """Facts about a SQLite file; None for any other database."""
        return await self._context.backend.read_file_info(self._database)

    async def server_info(self) -> ServerInfo | None:
        """Facts about a database server; None for SQLite."""
        return await self._context.backend.read_server_info(self._database)


async def open_store(
    url: str, *, namespace: str, clock: Clock, inline: bool = False, cipher: Cipher | None = None
) -> Store:
    """A store on the database that `url` names; not yet opened. `inline` lets SQLite block the calling thread."""
    database = await open_database(url, clock, inline=inline)
    return Store(database=database, namespace=namespace, clock=clock, cipher=cipher)
