"""The operator's commands, and the intent that each records if it is accepted.

No command passes an override (`force`, `again`, or `from_step`), except for a forced
cancellation and an application's own commands.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import actorjobs as aj
from actorjobs.admin import BulkResult
from actorjobs.errors import UnknownJob
from tests.simulation.sequences.applications import Application
from tests.simulation.sequences.states import Run, read_runs
from tests.simulation.sequences.world import DELAY, Action, World

REFUSALS = (aj.RunStateConflict, aj.DuplicateRun, aj.RunNotFound, aj.IdempotencyConflict, aj.InvalidOption, UnknownJob)
DURABLE_JOBS = ("parent", "fallback", "marked", "saga", "approval", "reminder", "subscription", "fulfill")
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


@contextmanager
def _keeping_batches_canceled(world: World) -> Generator[None]:
    query = "SELECT id FROM actorjobs_batches WHERE canceled_at IS NOT NULL ORDER BY id"
    before = world.database.query(query)
    yield
    world.require(world.database.query(query) == before, "revived a canceled batch")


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
        for name in world.facts.batches:
            commands.append((f"cancel batch {name}", partial(self._cancel_batch, name)))
            commands.append((f"retry batch {name}", partial(self._retry_batch, name)))
        for name, action in {**self._application.commands, **self._application.events}.items():
            if name not in world.facts.events:
                commands.append((name, partial(self._trigger, name, action)))
        return commands

    def _list_commands_by_id(self, run: Run, world: World) -> Iterator[Command]:
        yield f"retry {run.label}", partial(self._recover, "retry", run)
        yield f"replay {run.label}", partial(self._recover, "replay", run)
        if self._application.delays_replays:
            yield f"replay {run.label} --delay", partial(self._recover, "replay", run, delay=DELAY)
        if self._is_editable(run, world):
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

    def _is_editable(self, run: Run, world: World) -> bool:
        if run.job == "then" and run.item == "b":
            # Editing a chain link whose input was deleted is an override, because the operator supplies that input.
            return not (world.facts.has_deleted and "a" in world.facts.withdrawn)
        # An edited digest is a further digest, a failure has no note, and an export's payload depends on the release.
        return run.job not in ("digest", "refund", "export")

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
        with _keeping_batches_canceled(world):
            await getattr(world.runtime.runs, verb)(run.id, **options)
        self._record_recovery(world, run.item)
        if previous := self._application.previous_links.get(run.item):
            self._check_restored_link(world, previous)

    async def _cancel(self, run: Run, world: World, *, children: bool = False, force: bool = False) -> None:
        target = await world.runtime.runs.cancel(run.id, children=children, force=force)
        if run.state == "canceled" and run.item in self._application.previous_links:
            [run] = self._select({"id": target.id})  # A chain's handle reaches its replay.
        self._record_cancellations(world, [run], children=children)
        self._record_previous_link(world, run)
        world.facts.has_forced |= force and run.job == "saga"

    async def _delete(self, run: Run, world: World) -> None:
        await world.runtime.runs.delete(run.id)
        self._record_deletions(world)

    async def _reschedule(self, run: Run, seconds: float, world: World) -> None:
        await world.runtime.runs.reschedule(run.id, world.facts.now + timedelta(seconds=seconds))

    async def _reschedule_many(self, where: Filter, seconds: float, world: World) -> None:
        await self._run_bulk("reschedule", where | {"run_at": world.facts.now + timedelta(seconds=seconds)}, world)

    async def _run_bulk(self, verb: str, where: Filter, world: World) -> None:
        with _keeping_batches_canceled(world):
            result: BulkResult = await getattr(world.runtime.runs, f"{verb}_many")(**where)
        world.warnings.messages += [*result.notes, *(message for _, message in result.failed)]
        if verb == "cancel":
            # A link that was canceled through its next link now counts as canceled separately.
            earlier_links = self._application.previous_links.values()
            runs = [run for run in self._select(where) if run.state != "canceled" or run.item in earlier_links]
            runs = [run for run in runs if not run.is_superseded]
            self._record_cancellations(world, runs)
        self._record_deletions(world)

    async def _cancel_batch(self, name: str, world: World) -> None:
        await world.runtime.batches.cancel(world.facts.batches[name])
        batches = self._application.batches
        # The cancellation also reaches the inner batches, so retrying any of these batches undoes it.
        reached = [other for other, items in batches.items() if set(items) <= set(batches[name])]
        for run in self._runs:
            if run.item in batches[name] and run.state != "succeeded" and not run.is_superseded:
                restorers = world.facts.canceled.get(run.item)
                if restorers is None or name in restorers:  # An outer batch no longer restores it.
                    world.facts.canceled[run.item] = (run.item, *reached)
        world.facts.withdrawn.update(item for item in batches[name] if not world.count_bookings(item))

    async def _retry_batch(self, name: str, world: World) -> None:
        await world.runtime.batches.retry(world.facts.batches[name])
        self._record_recovery(world, name)

    async def _trigger(self, name: str, action: Action, world: World) -> None:
        await action(world)
        world.facts.events.add(name)

    # Intent

    def _record_recovery(self, world: World, name: str) -> None:
        """Undo only the cancellations that came from this item or batch."""
        canceled = world.facts.canceled
        world.facts.canceled = {item: restorers for item, restorers in canceled.items() if name not in restorers}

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
                is_included = children and child.state != "succeeded" and child.job != "refund"  # A failure callback.
                if is_included or (is_open and run.job in DURABLE_JOBS and child.state == "dead_lettered"):
                    facts.canceled.setdefault(child.item, (child.item, run.item))
                    facts.withdrawn.add(child.item)

    def _record_previous_link(self, world: World, run: Run) -> None:
        item = self._application.previous_links.get(run.item)
        if item is None or (run.state == "canceled" and run.is_superseded):
            return
        for link in self._select({"item": item, "is_superseded": False}):
            if link.state not in ("succeeded", "canceled"):
                world.facts.canceled[item] = (item, run.item)
                world.facts.withdrawn.add(item)

    def _check_restored_link(self, world: World, item: str) -> None:
        """Require that a link is no longer canceled, unless it was canceled separately."""
        states = [run.state for run in read_runs(world) if run.item == item and not run.is_superseded]
        world.require("canceled" not in states or item in world.facts.canceled, "left a link canceled")

    def _record_deletions(self, world: World) -> None:
        kept = {run.id for run in read_runs(world)}
        facts = world.facts
        deleted = [run for run in self._runs if run.id not in kept]
        facts.has_deleted |= bool(deleted)
        facts.deleted.update(run.item for run in deleted if not run.is_superseded)
        lost = {run.item for run in deleted if run.state != "succeeded" and not run.is_superseded}
        if not facts.withdrawn and not lost.isdisjoint(self._application.members):
            has_warned = any("batch" in message for message in world.warnings.messages)
            world.require(has_warned, "ended a batch without a warning")
        facts.withdrawn |= lost
