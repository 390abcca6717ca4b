"""Dispatch in the transactions of a synchronous application, such as a Django project."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from functools import partial

from actorjobs._brokers.notifier import Notifier
from actorjobs._engine.dispatch import DispatchPipeline, annotate_uncertain_dispatch
from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._jobs.dispatch.routing import with_step_keys
from actorjobs._model.run import Accepted, Attempt, Envelope, Run
from actorjobs._runtime.authorization import new_authorizer
from actorjobs._runtime.broker import get_destination
from actorjobs._runtime.session import SessionOptions, create_services, new_cipher
from actorjobs._store import Store
from actorjobs._store.backends.external import ExternalDatabase, resolve_sync
from actorjobs.config import Settings
from actorjobs.errors import StoreUnavailable
from actorjobs.telemetry._metrics.instruments import get_meters
from actorjobs.telemetry._metrics.runs import RunMetrics


class SyncClient:
    """A thread-safe client that uses the application's database connections.

    It needs no open runtime, and has no connection, thread, or event loop of its own.
    """

    def __init__(
        self, *, settings: Settings, options: SessionOptions, dispatcher: BatchDispatcher, database: ExternalDatabase
    ) -> None:
        """Create the client and check the schema.

        Raises:
            SchemaOutdated: The tables are missing or belong to another version.
        """
        self._database = database
        self.store = Store(
            database=database,
            namespace=settings.namespace,
            clock=options.clock,
            max_concurrent_requests=sys.maxsize,
            cipher=new_cipher(settings, options),
        )
        resolve_sync(self.store.open(migrate=False))
        notifier = Notifier(store=self.store, clock=options.clock, random=options.random)
        services = create_services(settings, options, dispatcher=dispatcher, store=self.store, notifier=notifier)
        meters = get_meters(options.meter_provider)
        destination = get_destination(settings)
        self._pipeline = DispatchPipeline(
            services,
            writer=GroupCommitWriter(services),
            authorize=new_authorizer(services),
            metrics=RunMetrics(meters, destination=destination, tenants=options.metric_tenants) if meters else None,
        )

    def accept(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        """Store envelopes atomically, in this thread's transaction or else a new one."""
        envelopes = with_step_keys(envelopes)
        try:
            results = self._database.write_unwrapped(partial(self._pipeline.accept_in, envelopes))
        except StoreUnavailable as error:
            raise annotate_uncertain_dispatch(error) from error
        for queue, count in Counter(envelope.queue for envelope in envelopes).items():
            self.store.notify(queue, count)
        return results

    def read(self, run_id: str) -> tuple[Run, Sequence[Attempt]]:
        """Return a run and its attempts, as visible to the current transaction.

        Raises:
            RunNotFound: The run does not exist.
        """
        return resolve_sync(self.store.runs.with_attempts(run_id))
