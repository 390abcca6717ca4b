"""Decide which other links of a chain a cancellation or a recovery reaches."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from actorjobs._admin.command import select_allowed
from actorjobs._engine.services import Services
from actorjobs._jobs.handler.context import running_context
from actorjobs._model.lifecycle import REOPENABLE, UNFINISHED
from actorjobs._model.run import BLOCKED_UNTIL, Run, RunState
from actorjobs._store.dependencies.links import CanceledLinks
from actorjobs.errors import PolicyDenied, RunStateConflict

_MAX_NAMED_LINKS = 10


class Reach(NamedTuple):
    """The other links that the cancellation of a run reaches.

    Attributes:
        earlier_ids: The links to cancel with the run.
        summary: A sentence that names those links and the later links, if there are any.
        notes: Warnings about the earlier links that continue.
    """

    earlier_ids: Sequence[str] = ()
    summary: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


class Chains:
    """The rules that let any link of a chain stand for the links before it."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._store = services.store

    async def find_reach(self, run: Run) -> Reach:
        """Return the effect of a run's cancellation on its chain, without changing anything."""
        if run.replayed_as is not None or run.state is RunState.SUCCEEDED:
            return Reach()
        links = await self._store.graph.find_other_links(run.id)
        handler = running_context()
        own_id = None if handler is None else handler.run_id
        # A link may end its chain and still finish.
        wanted_ids = list(takewhile(lambda link_id: link_id != own_id, links.earlier))
        allowed_ids = set(await select_allowed(self._services, "cancel", wanted_ids))
        earlier_ids = list(takewhile(allowed_ids.__contains__, wanted_ids))
        notes: list[str] = []
        if earlier_ids != wanted_ids:
            notes.append("The cancellation spares an earlier link of the chain, which you may not cancel.")
        if links.shared:
            names = await self._name_links(links.shared)
            notes.append(
                f"The cancellation spares an earlier link of the chain, which another run or caller needs: {names}."
            )
        reached_ids = [*reversed(earlier_ids), *links.later]
        if not reached_ids:
            return Reach(notes=tuple(notes))
        summary = f"The cancellation also applies to the rest of the chain: {await self._name_links(reached_ids)}."
        return Reach(earlier_ids, (summary,), tuple(notes))

    async def _name_links(self, run_ids: Sequence[str]) -> str:
        """Name the first few runs that the caller may read, and count the others."""
        readable_ids = await select_allowed(self._services, "read", run_ids[:_MAX_NAMED_LINKS])
        jobs = {run.id: run.job for run in await self._store.runs.get_existing(readable_ids, omit_large=True)}
        names = [f"run {run_id} of {jobs[run_id]}" for run_id in readable_ids if run_id in jobs]
        if unnamed := len(run_ids) - len(names):
            names.append(f"{unnamed} not shown")
        return ", ".join(names)

    async def check_not_blocked_by_failure(self, run: Run) -> None:
        """Raise `RunStateConflict`, with the command that helps, if a run to retry is waiting for a failure."""
        if not run.is_blocked:
            return
        if cause_id := (await self._store.graph.find_failed([run.id])).get(run.id):
            is_run = await self._store.runs.get_existing([cause_id], omit_large=True)
            noun, group = ("run", "runs") if is_run else ("batch", "batches")
            raise RunStateConflict(
                f"Run {run.id} is blocked by {noun} {cause_id}, which has failed. Use `{group} retry {cause_id}`."
            )

    async def describe_active_link(self, run: Run) -> list[str]:
        """Name the link that a succeeded run's chain has reached, if it has one."""
        link_id = await self._store.graph.find_active_link(run.id) if run.state is RunState.SUCCEEDED else None
        if link_id is None or not await select_allowed(self._services, "read", [link_id]):
            return []
        return [f"Its chain has continued with {await self._name_links([link_id])}. To stop it, cancel that run."]

    async def list_canceled_links(self, run: Run, *, force: bool) -> CanceledLinks:
        """Return the links to restore with a run, whose chain would otherwise stay canceled.

        Raises:
            PolicyDenied: The caller may not retry one of the links.
            RunStateConflict: One of the links has yet to stop, or another dependency would cancel the chain again.
        """
        was_blocked = run.available_at >= BLOCKED_UNTIL
        if run.state not in REOPENABLE or run.replayed_as is not None or not (was_blocked or run.batch):
            return CanceledLinks()
        links = await self._store.graph.find_canceled_links(run.id, run.batch)
        link_ids = [*links.earlier, *links.later]
        if not link_ids:
            return links
        if len(await select_allowed(self._services, "retry", link_ids)) < len(link_ids):
            raise PolicyDenied(f"Run {run.id} was canceled with another link of its chain, which you may not retry.")
        states = await self._store.runs.states(links.earlier)
        for link_id, state in states.items():
            if state in UNFINISHED:
                raise RunStateConflict(
                    f"Run {run.id} cannot be restored yet, because an earlier link of its chain, run {link_id}, "
                    "is still being canceled. Try again when that link has finished."
                )
        obsolescence = (await self._store.runs.find_obsolete([run.id])).get(run.id)
        if obsolescence is not None and not (force and obsolescence.allows_force(in_bulk=False)):
            return CanceledLinks()  # The run itself is about to be refused.
        if links.earlier:
            await self._check_dependencies(run, links.earlier)
        # A link that was being canceled may have succeeded since the search.
        return links._replace(earlier=[link_id for link_id in links.earlier if states.get(link_id) in REOPENABLE])

    async def _check_dependencies(self, run: Run, link_ids: Sequence[str]) -> None:
        """Refuse to restore links if only some of them could then be performed."""
        restored_ids = set(link_ids)
        for dependent_id, dependency_id, outcome in await self._store.graph.find_lost([*link_ids, run.id]):
            # If the earliest link cannot start, none is performed.
            if dependency_id not in restored_ids and dependent_id != link_ids[0]:
                advice = "Dispatch a new chain." if "deleted" in outcome else "Retry that dependency first."
                raise RunStateConflict(
                    f"Run {run.id} cannot be restored, because its chain also waits for {dependency_id}, "
                    f"which {outcome}. {advice}"
                )
