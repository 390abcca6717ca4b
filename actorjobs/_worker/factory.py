"""Assemble a worker from the engine's pools and the features' maintenance tasks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from actorjobs._engine.executor import Executor
from actorjobs._engine.fetcher import ClaimDue, PoisonCandidates
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Core
from actorjobs._jobs import Queue
from actorjobs._model.cron import zone_data_version
from actorjobs._model.run import RunState
from actorjobs._store.records import Serves
from actorjobs._store.schedules import Declaration
from actorjobs._support.version import installed_release
from actorjobs._worker.dependencies import Releases
from actorjobs._worker.heartbeat import Blame, Heartbeat, OpenStore, VirtualHeartbeat
from actorjobs._worker.lease import Lease
from actorjobs._worker.limits import LimitAwareStrategy
from actorjobs._worker.maintenance.lease_guard import LeaseGuard
from actorjobs._worker.maintenance.poll import Poller
from actorjobs._worker.maintenance.rescue import reconcile_task, rescue_task
from actorjobs._worker.maintenance.retention import expiry_task, retention_task
from actorjobs._worker.maintenance.statistics import AttemptCounts, BacklogRecord
from actorjobs._worker.maintenance.status import WorkerStatus
from actorjobs._worker.maintenance.stuck_handlers import SlotWatch
from actorjobs._worker.maintenance.task import Maintenance
from actorjobs._worker.maintenance.unknown_jobs import UnknownJobs
from actorjobs._worker.metrics import Metering
from actorjobs._worker.scheduler import Ticker
from actorjobs._worker.worker import Worker


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The settings and callbacks that a worker takes from its runtime."""

    queues: Mapping[str, Queue]
    metadata: Serves
    app: Any
    """The application's context, for its actors."""
    keep: Mapping[RunState, float | None]
    """The retention of finished runs in seconds, by state."""
    count_losses: bool
    owns_process: bool
    claim_due: ClaimDue
    open_store: OpenStore
    """Opens a store for the heartbeat's thread."""
    blame: Blame
    problems: Callable[[], Mapping[str, str]]
    """Returns the errors of the runtime's other components."""
    ticker: Ticker
    releases: Releases
    counts: AttemptCounts
    metering: Metering | None


def build_worker(core: Core, executor: Executor, options: WorkerOptions) -> Worker:
    """Return a worker with its pools and all maintenance tasks."""
    lease = Lease(clock=core.clock)
    pools = _pools(core, executor, lease, options)
    guard = LeaseGuard(lease, pools, executor)
    heartbeat = _heartbeat(core, lease, guard, options)
    maintenance = Maintenance(core, lease)

    def problems() -> dict[str, str]:
        errors = maintenance.problems
        if heartbeat.problem is not None:
            errors["heartbeat"] = heartbeat.problem
        return {**errors, **options.problems()}

    status = WorkerStatus(core.store, lease, pools, metadata=options.metadata, problems=problems)
    poller = Poller(
        core=core,
        lease=lease,
        pools=pools,
        executor=executor,
        maintenance=maintenance,
        status=status,
        on_declared_dead=guard.declared_dead,
    )
    core.notifier.listener = poller.listener
    maintenance.add(
        guard.task,
        reconcile_task(core, lease, maintenance, executor),
        rescue_task(core, lease, maintenance, count_losses=options.count_losses),
        poller.task,
        options.ticker.task,
        expiry_task(core),
        options.releases.sweep_task,
        retention_task(core, options.keep),
        BacklogRecord(core).task,
        options.counts.task,
        SlotWatch(core, pools=pools, running=executor.running).task,
        UnknownJobs(core, pools=pools).task,
    )
    if options.metering is not None:
        maintenance.add(options.metering.task)
    return Worker(
        core=core,
        executor=executor,
        pools=pools,
        lease=lease,
        heartbeat=heartbeat,
        maintenance=maintenance,
        status=status,
        owns_process=options.owns_process,
    )


def worker_metadata(core: Core, declaration: Declaration, *, unserved: Mapping[str, str], measures: bool) -> Serves:
    """Return the fields of the worker's row that do not change while it runs."""
    registry = core.registry
    return Serves(
        jobs={name: version for name, version in registry.versions.items() if f"job {name}" not in unserved},
        unserved=unserved,
        measures=measures,
        schedules=tuple(declaration.schedules),
        release=declaration.release,
        time_zones=zone_data_version(),
        version=installed_release(),
        connections=core.store.busy_connections,
        hidden={name: sorted(job.hidden_fields) for name, job in registry.jobs.items() if job.hidden_fields},
        titles={name: job.title for name, job in registry.jobs.items() if job.title},
        shows={name: job.shows for name, job in registry.jobs.items() if job.shows},
        limits={key: rule.to_json() for key, rule in registry.lanes.declared.items()},
        partitions=registry.lanes.layouts(),
    )


def _pools(core: Core, executor: Executor, lease: Lease, options: WorkerOptions) -> list[Pool]:
    jobs = options.metadata.jobs
    candidates = PoisonCandidates(claim_due=options.claim_due, wake=core.notifier.wake)
    return [
        Pool(
            core,
            name=name,
            options=queue,
            jobs=jobs,
            executor=executor,
            app=options.app,
            strategy=LimitAwareStrategy(core, queue=name, jobs=jobs),
            claim_due=options.claim_due,
            candidates=candidates,
            owner=lambda: lease.claiming_owner,
        )
        for name, queue in sorted(options.queues.items())
    ]


def _heartbeat(core: Core, lease: Lease, guard: LeaseGuard, options: WorkerOptions) -> Heartbeat | VirtualHeartbeat:
    if core.clock.is_virtual:
        return VirtualHeartbeat(core.store, lease)
    return Heartbeat(
        lease=lease,
        open_store=options.open_store,
        clock=core.clock,
        on_lost=guard.declared_dead,
        blame=options.blame,
        exits_when_stuck=options.owns_process,
        shared=core.store if core.store.has_autocommit else None,
    )
