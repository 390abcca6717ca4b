"""Finds, exports and erases the data of one person: `runtime.privacy`."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any, Final

from actorjobs._admin.audit import Audit
from actorjobs._admin.export import with_details
from actorjobs._admin.filters import check_strings
from actorjobs._engine.services import Services
from actorjobs._jobs.context import current_context
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._jobs.policy import Action
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Run, RunState
from actorjobs._store.admin.data_subject import DataSubject
from actorjobs._store.admin.privacy import PAGE, DataLocation, Kind, Search
from actorjobs._support.validation import check_number
from actorjobs._worker.results import Results
from actorjobs.errors import ContextMissing, InvalidOption, RunNotFound

WAIT_SECONDS: Final = 30.0
MOST_ROUNDS: Final = 4
"""The application may go on dispatching runs for the person."""
CANCELED: Final = "its data is being erased"


@dataclass(frozen=True, slots=True, kw_only=True)
class PersonalData:
    """What was found of a person. `similar` has the value only as a part of a longer word, and is neither exported nor
    erased. After an erasure, `problems` says what is left of `places` and what to do about it."""

    locations: Sequence[DataLocation]
    similar: Sequence[DataLocation] = ()
    errors: Sequence[str] = ()
    is_erased: bool = False
    """Whether this was an erasure, and nothing is left."""

    @property
    def counts(self) -> dict[str, int]:
        """The number of places by kind, as in `{"run": 3, "schedule": 1}`."""
        return dict(Counter(place.kind for place in self.locations))


class Privacy:
    """The data of one person in this namespace.

    `where` is `"payload.email=ada@example.com"`, or `"text=+49 30 123456"` for a value that is in no field. Several are
    for one person with several values: each is enough. A number or a value of under 8 characters is looked for only in
    its field, any other value in all texts. With `tenant`, only what belongs to this tenant is looked at.

    Each call reads the whole store, in short transactions. `InvalidOption` for a wrong condition. `PolicyDenied` unless
    the policy allows `read`, and `delete` for an erasure, both for the runs as a whole and for each that is found.
    `EncryptionKeyMissing` if something cannot be searched. The run whose handler makes the call is left out.
    """

    def __init__(self, core: Services, audit: Audit, *, results: Results) -> None:
        self._results = results
        self._audit = audit
        self._store = core.store
        self._guard = core.guard
        self._events = core.events

    async def find(self, *where: str, tenant: str | None = None) -> PersonalData:
        """Where the person's data is."""
        search = await self._search(DataSubject(where), tenant, "read")
        return PersonalData(locations=[*search.locations.values()], similar=[*search.similar.values()])

    async def export(
        self, *where: str, tenant: str | None = None, reason: str | None = None, by: str = "code"
    ) -> AsyncIterator[dict[str, Any]]:
        """Each place as a dict with the fields of `Place`, and `texts`: pairs of a column and its text, for the columns
        in `found_in`. A run also has what `runs.export` gives. Secrets are not masked. The export is put on record."""
        search = await self._search(_person(where, reason, by), tenant, "read")
        await self._note("privacy export", search, reason, by)
        for place in search.locations.values():
            texts = [one for one in await self._store.privacy.texts(place) if one[0] in place.found_in]
            with suppress(RunNotFound):  # it was deleted meanwhile
                run = await self._store.runs.get(place.id) if place.kind == "run" else None
                yield {**asdict(place), "texts": texts, **({} if run is None else await with_details(self._store, run))}

    async def erase(
        self,
        *where: str,
        confirm: bool = False,
        tenant: str | None = None,
        reason: str | None = None,
        by: str = "code",
        wait: float = WAIT_SECONDS,
    ) -> PersonalData:
        """Delete the person's runs and schedules, and remove the person from all else. Without `confirm=True` it
        changes nothing, and returns what it would erase.

        Running runs are canceled, and get `wait` seconds to end. The erasure is put on record with `by`, `reason` and
        the number of runs found, without the values. If it has `problems`, or after `StoreUnavailable`, call it again.
        """
        check_number(wait, "wait", low=0, high=86400)
        person = _person(where, reason, by)
        search = await self._search(person, tenant, "delete")
        found, similar = dict(search.locations), [*search.similar.values()]
        if confirm is not True:
            return PersonalData(locations=[*found.values()], similar=similar)
        await self._note("privacy erase", search, reason, by)  # first, so that nothing is erased without a record
        problems = list[str | None]()
        for rounds_left in reversed(range(MOST_ROUNDS)):
            running = await self._erase(search)
            began = time.monotonic()
            have_ended = all(await asyncio.gather(*(self._results.wait_until_finished(one, wait) for one in running)))
            wait = max(wait - (time.monotonic() - began), 0.0)
            if not running and not any(map(_makes_more, search.locations.values())):
                break
            if not (have_ended and rounds_left):
                why = f"runs are still at work, such as {running[0]}" if running else "new runs keep coming"
                problems.append(f"{why}: erase again when that has ended")
                break
            search = await self._search(person, tenant, "delete", own=search.own)
            found = search.locations | found
        for page in _pages([place for place in found.values() if place.kind == "audit entry"]):
            problems.append(await self._store.privacy.erase_in_audit_log(page))
        problems.append(await self._store.privacy.wipe(erased=bool(found)))
        left = [*dict.fromkeys(filter(None, problems))]
        return PersonalData(locations=[*found.values()], similar=similar, errors=left, is_erased=not left)

    async def _search(
        self, person: DataSubject, tenant: str | None, action: Action, own: set[str] | None = None
    ) -> Search:
        search = Search(person=person, tenant=None if tenant is None else check_tenant(tenant), own=own or set())
        actions: set[Action] = {"read", action}
        for one in actions:
            await self._guard.batch(one, tenant)
        await self._store.privacy.search(search)
        with suppress(ContextMissing):  # a job that erases must not cancel itself
            search.locations.pop(("run", current_context().run_id), None)
        for page in _pages(_of(search, "run")) if self._guard.is_on else ():
            for run in await self._runs(page):
                for one in actions:
                    await self._guard.run(one, run)
        return search

    async def _note(self, act: str, search: Search, reason: str | None, by: str) -> None:
        target, runs = f"one person, by {search.person.names}", len(_of(search, "run"))
        tenant = None if search.person.is_in(search.tenant or "") else search.tenant
        await self._audit.record_start(act, target, by=by, tenant=tenant, runs=runs, reason=reason)

    async def _erase(self, search: Search) -> list[str]:
        """Erase what was found, except in the audit trail. Returns the runs that are at work, and were canceled."""
        for page in _pages(_of(search, "schedule", "batch")):  # first, because they make runs
            await self._store.privacy.erase(search, page)
        # A run may be found only by its source. So that goes last, and stays while the run does.
        running, kept = list[str](), set[str | None]()
        for page in _pages(_of(search, "run")[::-1]):
            runs = await self._runs(page)
            busy = {run.id for run in runs if run.state is RunState.RUNNING and run.corruption is None}
            for place in page:
                if place.id in busy or place.id in kept:
                    kept.add(place.source)
            running += await self._delete([run for run in runs if run.id not in kept])
            running += await self._cancel([run.id for run in runs if run.id in kept and run.state not in TERMINAL])
        for page in _pages(
            _of(search, "limit key", "limit setting", "queue", "operation")
        ):  # last: they may hold runs back
            await self._store.privacy.erase(search, page)
        return running

    async def _delete(self, runs: Sequence[Run]) -> Sequence[str]:
        """Delete these runs, and cancel those that are running. Returns the ids of the latter."""
        ids = [run.id for run in runs]
        deleted = dict(zip(ids, await self._store.runs.delete_many(ids, fail_batches=False), strict=True))
        for run in runs:
            if deleted[run.id]:
                self._events.run_changed("deleted", run)
        return await self._cancel([run.id for run in runs if not deleted[run.id]])

    async def _cancel(self, run_ids: Sequence[str]) -> Sequence[str]:
        for run in await self._store.runs.cancel_many(run_ids, CANCELED, None) if run_ids else ():
            if run is not None:
                event = "cancel_requested" if run.state is RunState.RUNNING else "canceled"
                self._events.run_changed(event, run, reason=CANCELED)
        return run_ids

    async def _runs(self, places: Sequence[DataLocation]) -> list[Run]:
        """Those of these runs that still exist."""
        return [run for run in await self._store.runs.get_each([one.id for one in places]) if isinstance(run, Run)]


def _person(where: Sequence[str], reason: str | None, by: str) -> DataSubject:
    check_strings(reason=reason, by=by)
    person = DataSubject(where)
    if any(
        person.is_in(text, is_key=True) or person.may_be_in(text, only_distinct=True) for text in (reason or "", by)
    ):
        raise InvalidOption("reason and by stay on record, so they must not name the person: give a ticket's number")
    return person


def _makes_more(place: DataLocation) -> bool:
    """Whether it may have made runs since it was found."""
    return place.kind in ("schedule", "batch") or (place.kind == "run" and place.state not in TERMINAL)


def _of(search: Search, *kinds: Kind) -> list[DataLocation]:
    return [place for place in search.locations.values() if place.kind in kinds]


def _pages(places: Sequence[DataLocation]) -> Iterator[Sequence[DataLocation]]:
    return (places[start : start + PAGE] for start in range(0, len(places), PAGE))
