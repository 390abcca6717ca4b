"""Makes and manages schedules: `runtime.schedules`. Every worker follows within a second."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Protocol

from actorjobs._admin.audit import Audit
from actorjobs._admin.filters import check_strings
from actorjobs._engine.dispatch import DispatchPipeline, prepare_envelope
from actorjobs._engine.services import Services
from actorjobs._jobs import RunHandle, Schedule
from actorjobs._jobs.declare.schedule import schedule_meta
from actorjobs._store.records import ScheduleInfo
from actorjobs._store.schedules import Declaration, build_declaration
from actorjobs._worker.scheduler import log_missed_ticks
from actorjobs.errors import InvalidOption, UnknownSchedule


class MakeHandle(Protocol):
    def __call__(self, run_id: str, job: str) -> RunHandle[Any]: ...


class Schedules:
    """The schedules of this namespace. `UnknownSchedule` for a name that does not exist."""

    def __init__(self, core: Services, audit: Audit, *, pipeline: DispatchPipeline, handle: MakeHandle) -> None:
        self._audit = audit
        self._store = core.store
        self._guard = core.guard
        self._clock = core.clock
        self._registry = core.registry
        self._pipeline = pipeline
        self._handle = handle

    async def declare(self, schedules: Sequence[Schedule]) -> Declaration:
        """Write the schedules that the application has in its code."""
        declaration = build_declaration([self._prepared(one) for one in schedules])
        log_missed_ticks(await self._store.schedules.declare(declaration))
        return declaration

    def _prepared(self, schedule: Schedule) -> Schedule:
        schedule = copy.copy(schedule)
        schedule.envelope = prepare_envelope(schedule.envelope, self._registry)
        return schedule

    async def put(self, schedule: Schedule) -> ScheduleInfo:
        """Make a schedule, or replace the one with this name. It stays until it is deleted, and every worker makes its
        runs. If its times have changed, it goes on from now. `InvalidOption` if that one is of another tenant."""
        schedule = self._prepared(schedule)
        await self._guard.enqueue(schedule.envelope)
        with suppress(UnknownSchedule):
            if (await self._store.schedules.get(schedule.name)).tenant != schedule.envelope.tenant:
                raise InvalidOption(
                    f"there is a schedule {schedule.name!r} of another tenant: take another name, such as "
                    f"{schedule.name}:{schedule.envelope.tenant or 'all'}, or delete that one first"
                )
        log_missed_ticks(await self._store.schedules.put(schedule))
        await self._audit.record_done("put", f"schedule {schedule.name}", tenant=schedule.envelope.tenant)
        return await self._store.schedules.get(schedule.name)

    async def list(self) -> Sequence[ScheduleInfo]:
        """All schedules, by name."""
        found = await self._store.schedules.list()
        return [one for one in found if await self._guard.may_see(one)]

    async def get(self, name: str) -> ScheduleInfo:
        """One schedule. `UnknownSchedule` if there is none with this name."""
        schedule = await self._store.schedules.get(name)
        await self._guard.schedule("read", schedule)
        return schedule

    async def pause(self, name: str, *, reason: str | None = None) -> ScheduleInfo:
        """Make no more runs until it is resumed."""
        check_strings(reason=reason)
        await self._guard.schedule("pause", await self._store.schedules.get(name))
        paused = await self._store.schedules.pause(name, reason)
        await self._audit.record_done("pause", f"schedule {name}", reason=reason, tenant=paused.tenant)
        return paused

    async def resume(self, name: str) -> ScheduleInfo:
        """Go on from now. Ticks during the pause are not made up."""
        await self._guard.schedule("pause", await self._store.schedules.get(name))
        resumed = await self._store.schedules.resume(name)
        await self._audit.record_done("resume", f"schedule {name}", tenant=resumed.tenant)
        return resumed

    async def delete(self, name: str) -> None:
        """Delete the schedule. Its runs stay. One that is declared in code comes back when a worker starts."""
        schedule = await self._store.schedules.get(name)
        await self._guard.schedule("delete", schedule)
        await self._store.schedules.delete(name)
        await self._audit.record_done("delete", f"schedule {name}", tenant=schedule.tenant)

    async def run_now(self, name: str) -> RunHandle[Any]:
        """Make a run at once, whatever the schedule says of times and overlaps."""
        envelope = await self._store.schedules.envelope(name)
        meta = {**envelope.meta, **schedule_meta(name, self._clock.now())}
        accepted = await self._pipeline.accept(envelope.model_copy(update={"meta": meta}))
        await self._audit.record_done(
            "run now", f"schedule {name}, as run {accepted.run_id}", runs=1, tenant=envelope.tenant
        )
        await self._store.schedules.record_run(name, accepted.run_id)
        return self._handle(accepted.run_id, envelope.job)
