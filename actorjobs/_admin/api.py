"""Assemble the admin API."""

from __future__ import annotations

from actorjobs._admin.audit import Audit
from actorjobs._admin.batches import Batches
from actorjobs._admin.context import AdminContext
from actorjobs._admin.error_groups import Errors
from actorjobs._admin.limits import Limits
from actorjobs._admin.operators.batch_list import BatchList
from actorjobs._admin.operators.bulk_operations import Operations
from actorjobs._admin.operators.dispatch import AuditedDispatcher
from actorjobs._admin.operators.limits import LimitControls
from actorjobs._admin.operators.reports import Reports
from actorjobs._admin.operators.tenants import Tenants
from actorjobs._admin.privacy import Privacy
from actorjobs._admin.queues import Queues
from actorjobs._admin.runs import Runs
from actorjobs._admin.schedules import Schedules


class AdminApi:
    """The objects behind `runtime.runs`, `runtime.queues`, and similar attributes, and the operators' tools."""

    def __init__(self, context: AdminContext) -> None:
        services = context.services
        audit = context.audit
        self.audit_writer = audit
        self.audit = Audit(services, audit)
        self.queues = Queues(services, audit)
        self.runs = Runs(context)
        self.limits = Limits(services, audit)
        self.errors = Errors(services)
        self.privacy = Privacy(services, audit, results=context.results, merge_deferred=context.resolver.merge)
        self.schedules = Schedules(context, self.runs)
        self.batches = Batches(context, self.runs)
        self.dispatcher = AuditedDispatcher(services, audit, self.runs)
        self.operations = Operations(services, self.runs, audit)
        self.reports = Reports(services)
        self.batch_list = BatchList(services)
        self.limit_controls = LimitControls(services, self.limits)
        self.tenants = Tenants(services, audit, self.runs, self.schedules)
