"""Assemble the admin API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from actorjobs._admin.audit import Audit, AuditWriter
from actorjobs._admin.batches import Batches
from actorjobs._admin.error_groups import Errors
from actorjobs._admin.limits import Limits
from actorjobs._admin.messages import RunSync
from actorjobs._admin.operators.bulk_operations import Operations
from actorjobs._admin.operators.dispatch import AuditedDispatcher
from actorjobs._admin.operators.reports import Reports
from actorjobs._admin.operators.tenants import Tenants
from actorjobs._admin.privacy import Privacy
from actorjobs._admin.queues import Queues
from actorjobs._admin.runs import Runs
from actorjobs._admin.schedules import Schedules
from actorjobs._engine.dispatch import DispatchPipeline
from actorjobs._engine.results import Results
from actorjobs._engine.services import Services
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._store.durable.inbox import Delivery, Message
from actorjobs._worker.dependencies import DependencyResolver


class AdminApi:
    """The objects behind `runtime.runs`, `runtime.queues`, and similar attributes, and the operators' tools."""

    def __init__(
        self,
        services: Services,
        audit: AuditWriter,
        results: Results,
        resolver: DependencyResolver,
        *,
        pipeline: DispatchPipeline,
        dispatcher: BatchDispatcher,
        send: Callable[[Message], Awaitable[Delivery]],
        run_sync: RunSync,
    ) -> None:
        self.audit_writer = audit
        self.audit = Audit(services, audit)
        self.queues = Queues(services, audit)
        self.runs = Runs(
            services,
            audit,
            accept=partial(pipeline.accept, is_replay=True),
            send=send,
            run_sync=run_sync,
            results=results,
            resolver=resolver,
        )
        self.limits = Limits(services, audit)
        self.errors = Errors(services)
        self.privacy = Privacy(services, audit, results=results)
        self.schedules = Schedules(services, audit, pipeline=pipeline, handle=self.runs.handle)
        self.batches = Batches(
            services,
            audit,
            runs=self.runs,
            pipeline=pipeline,
            dispatcher=dispatcher,
            resolver=resolver,
            results=results,
        )
        self.dispatcher = AuditedDispatcher(services, audit, self.runs)
        self.operations = Operations(services, audit)
        self.reports = Reports(services)
        self.tenants = Tenants(services, audit, self.runs, self.schedules)
