"""A closed runtime that dispatches in the transactions of an application without an event loop, such as Django."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence

from actorjobs._brokers.notifier import Notifier
from actorjobs._engine.dispatch import DispatchPipeline, annotate_uncertain_dispatch
from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._jobs.dispatch.batch import BatchDispatcher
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
    """Needs no connection, thread or event loop of its own. Its methods may be called from any thread."""

    def __init__(
        self, *, settings: Settings, options: SessionOptions, dispatcher: BatchDispatcher, database: ExternalDatabase
    ) -> None:
        """`SchemaOutdated` if the database lacks our tables, or has those of another version."""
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
        core = create_services(settings, options, dispatcher=dispatcher, store=self.store, notifier=notifier)
        meters, destination = get_meters(options.meter_provider), get_destination(settings)
        self._pipeline = DispatchPipeline(
            core,
            writer=GroupCommitWriter(core),
            authorize=new_authorizer(core),
            metrics=RunMetrics(meters, destination=destination, tenants=options.metric_tenants) if meters else None,
        )

    def accept(self, envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
        """Accept all or none in the transaction that is open in this thread, or in one of their own."""
        try:
            answers = self._database.write_sync(lambda connection: self._pipeline.accept_in(envelopes, connection))
        except StoreUnavailable as error:
            raise annotate_uncertain_dispatch(error) from error
        for queue, count in Counter(one.queue for one in envelopes).items():
            self.store.notify(queue, count)
        return answers

    def read(self, run_id: str) -> tuple[Run, Sequence[Attempt]]:
        """A run with its attempts, as this transaction sees them. `RunNotFound`."""
        return resolve_sync(self.store.runs.with_attempts(run_id))
