"""The operator's commands, and the intent that each records if it is accepted.

No command passes an override (`force`, `again`, or `from_step`), except for a forced
cancellation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import actorjobs as aj
from tests.simulation.sequences.applications import Application
from tests.simulation.sequences.states import Run, read_runs
from tests.simulation.sequences.world import DELAY, Action, World

REFUSALS = (aj.RunStateConflict, aj.DuplicateRun, aj.RunNotFound, aj.IdempotencyConflict)
DURABLE_JOBS = ("parent", "fallback", "marked", "saga")
DELAYS = {"now": 0, "later": DELAY}

BULK_STATES = {
    "retry": (),
    "replay": (),
    "cancel": ("dead_lettered",),
    "delete": ("dead_lettered", "succeeded"),
    "reschedule": ("scheduled", "queued"),
}
"""The `state=` filters that each bulk command is tried with, besides its default."""
DEFAULT_STATES = {"retry": "dead_lettered", "replay": "dead_lettered", "reschedule": "retrying"}

Command = tuple[str, Action]
Filter = dict[str, Any]


class Operator:
    """An operator who has just listed these runs."""

    def __init__(self, application: Application, runs: Sequence[Run], *, full: bool) -> None:
        self._application = application
        self._runs = runs
        self._is_full = full

    def list_commands(self, world: World) -> list[Command]:
        commands: list[Command] = []
        for run in self._runs:
            if run.item != "c" or self._is_full:  # Like "b", this child has yet to be awaited.
                commands += self._list_commands_by_id(run, world)
        commands += self._list_bulk_commands()
        if world.facts.batch_id is not None:
            commands.append(("cancel the batch", partial(self._cancel_batch, world.facts.batch_id)))
            commands.append(("retry the batch", partial(self._retry_batch, world.facts.batch_id)))
        for event in self._application.events:
            if event not in world.facts.events:
                commands.append((event, partial(self._trigger, event)))
        return commands

    def _list_commands_by_id(self, run: Run, world: World) -> Iterator[Command]:
        yield f"retry {run.label}", partial(self._recover, "retry", run)
        yield f"replay {run.label}", partial(self._recover, "replay", run)
        # Editing a chain link whose input was deleted is an override, because the operator supplies that input.
        is_link = run.job == "then" and run.item == "b"
        if not (is_link and world.facts.has_deleted and "a" in world.facts.withdrawn):
            yield f"edit {run.label}", partial(self._recover, "replay", run, payload=run.payload | {"note": run.id})
        yield f"cancel {run.label}", partial(self._cancel, run)
        yield f"delete {run.label}", partial(self._delete, run)
        if not run.is_finished:
            for when, seconds in DELAYS.items():
                yield f"reschedule {run.label} to {when}", partial(self._reschedule, run, seconds)
        if run.job in DURABLE_JOBS:
            yield f"cancel {run.label} --force", partial(self._cancel, run, force=True)
        if self._select({"parent": run.id}):
            yield f"cancel {run.label} --children", partial(self._cancel, run, children=True)
            yield f"retry --parent {run.label}", partial(self._run_bulk, "retry", {"parent": run.id})

    def _list_bulk_commands(self) -> Iterator[Command]:
        for verb in BULK_STATES:
            for where in self._list_filters(verb):
                if verb == "reschedule":
                    for when, seconds in DELAYS.items():
                        yield f"reschedule_many({where}) to {when}", partial(self._reschedule_many, where, seconds)
                else:
                    yield f"{verb}_many({where})", partial(self._run_bulk, verb, where)

    def _list_filters(self, verb: str) -> list[Filter]:
        """Return one filter per distinct selection."""
        filters: list[Filter] = [{"everything": True}]
        filters += [{"job": job} for job in sorted({run.job for run in self._runs})]
        filters += [{"state": state} for state in BULK_STATES[verb]]
        default = {"state": DEFAULT_STATES[verb]} if verb in DEFAULT_STATES else {}
        distinct: dict[tuple[str, ...], Filter] = {}
        for where in filters:
            if selected := self._select(default | where):
                distinct.setdefault(tuple(run.id for run in selected), where)
        return list(distinct.values())

    def _select(self, where: Filter) -> list[Run]:
        criteria = {name: value for name, value in where.items() if name != "everything"}
        return [run for run in self._runs if criteria.items() <= vars(run).items()]

    # Commands

    async def _recover(self, verb: str, run: Run, world: World, **options: Any) -> None:
        await getattr(world.runtime.runs, verb)(run.id, **options)
        canceled = world.facts.canceled
        world.facts.canceled = {item: restorers for item, restorers in canceled.items() if run.item not in restorers}

    async def _cancel(self, run: Run, world: World, *, children: bool = False, force: bool = False) -> None:
        await world.runtime.runs.cancel(run.id, children=children, force=force)
        self._record_cancellations(world, [run], children=children)
        world.facts.has_forced |= force and run.job == "saga"

    async def _delete(self, run: Run, world: World) -> None:
        await world.runtime.runs.delete(run.id)
        self._record_deletions(world)

    async def _reschedule(self, run: Run, seconds: float, world: World) -> None:
        await world.runtime.runs.reschedule(run.id, world.facts.now + timedelta(seconds=seconds))

    async def _reschedule_many(self, where: Filter, seconds: float, world: World) -> None:
        await world.runtime.runs.reschedule_many(run_at=world.facts.now + timedelta(seconds=seconds), **where)

    async def _run_bulk(self, verb: str, where: Filter, world: World) -> None:
        await getattr(world.runtime.runs, f"{verb}_many")(**where)
        if verb == "cancel":
            runs = [run for run in self._select(where) if not run.is_superseded and run.state != "canceled"]
            self._record_cancellations(world, runs)
        self._record_deletions(world)

    async def _cancel_batch(self, batch_id: str, world: World) -> None:
        await world.runtime.batches.cancel(batch_id)
        if self._application.owns_members:
            self._record_cancellations(world, self._runs)
        world.facts.withdrawn.add("ship")

    async def _retry_batch(self, batch_id: str, world: World) -> None:
        await world.runtime.batches.retry(batch_id)
        world.facts.canceled.clear()  # This is the documented way to undo the cancellation of a batch.

    async def _trigger(self, event: str, world: World) -> None:
        await self._application.events[event](world)
        world.facts.events.add(event)

    # Intent

    def _record_cancellations(self, world: World, runs: Iterable[Run], *, children: bool = False) -> None:
        facts = world.facts
        for run in runs:
            if run.state == "canceled" and run.is_superseded:  # A cancellation doesn't withdraw its own undoing.
                continue
            is_open = run.state != "succeeded"
            if is_open:
                facts.canceled[run.item] = (run.item,)
                facts.withdrawn.add(run.item)
            for child in self._select({"parent": run.id, "is_superseded": False}):
                is_included = children and child.state != "succeeded"
                if is_included or (is_open and child.state == "dead_lettered"):
                    facts.canceled.setdefault(child.item, (child.item, run.item))
                    facts.withdrawn.add(child.item)

    def _record_deletions(self, world: World) -> None:
        kept = {run.id for run in read_runs(world)}
        for run in self._runs:
            if run.id not in kept:
                world.facts.has_deleted = True
                if run.state != "succeeded" and not run.is_superseded:
                    world.facts.withdrawn.add(run.item)
