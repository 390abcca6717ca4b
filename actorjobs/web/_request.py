"""One request: who makes it, what it asks for, and how it is answered."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs, unquote, urlencode

from jinja2 import Environment
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from actorjobs._admin.diagnostics.explain import workers_in
from actorjobs._admin.filters import chosen, has_criteria
from actorjobs._admin.runs import SURE_CHARACTERS
from actorjobs._codec.redaction import Mask
from actorjobs._model.run import BatchInfo, Run
from actorjobs._runtime import Runtime
from actorjobs._runtime.redaction import Masks
from actorjobs._runtime.titles import Names
from actorjobs._store.records import (
    Backlog,
    Counted,
    ErrorGroup,
    Operation,
    QueueInfo,
    RunCounts,
    ScheduleInfo,
    WorkerInfo,
)
from actorjobs._store.search.statistics import HOUR
from actorjobs._store.search.terms import words_of
from actorjobs.errors import (
    ActorJobsError,
    DuplicateRun,
    IdempotencyConflict,
    InvalidOption,
    NoRuntime,
    PolicyDenied,
    RunNotFound,
    RunStateConflict,
    StoreUnavailable,
    UnknownJob,
    UnknownQueue,
    UnknownSchedule,
)
from actorjobs.web._auth.permissions import SAME_SITE, Right, User
from actorjobs.web._bulk_operations import Operations
from actorjobs.web._cache import Shared
from actorjobs.web._live_updates import Pulse
from actorjobs.web._render.formatting import clock, zone_of
from actorjobs.web._render.redaction import beginning_of, places_of, shows, without_contents
from actorjobs.web._search import criteria_of, parse_search

FORMS: Final = frozenset({"edit.html", "act.html", "job.html", "secrets.html"})
"""Pages that stay as they are while somebody fills them in."""
LARGEST_BODY: Final = 2_000_000
MOST_FIELDS: Final = 2000
LONGEST_NUMBER: Final = 16
MOST_BATCHES: Final = 100
FIRST_SEARCH_SECONDS: Final = 0.1
"""The first page of a search comes at once, and says how far it came. Who goes on from there can wait longer."""
STATUS: Final[Mapping[type[ActorJobsError], int]] = {
    RunNotFound: 404,
    UnknownJob: 404,
    UnknownQueue: 404,
    UnknownSchedule: 404,
    PolicyDenied: 403,
    RunStateConflict: 409,
    DuplicateRun: 409,
    IdempotencyConflict: 409,
    StoreUnavailable: 503,
    NoRuntime: 503,
}
"""The answers to errors. All others are of the request's making."""


class TooLarge(InvalidOption):
    """The body of a request."""


def status_of(error: ActorJobsError) -> int:
    """The HTTP status for this error."""
    if isinstance(error, TooLarge):
        return 413
    return next((status for kind, status in STATUS.items() if isinstance(error, kind)), 422)


@dataclass(frozen=True, kw_only=True)
class Site:
    """What all requests to one dashboard share."""

    runtime: Runtime
    templates: Environment
    masks: Masks
    operations: Operations
    pulse: Pulse
    shared: Shared
    menu: Callable[[Visit], Awaitable[object]]
    name: str
    environment: str | None
    trace_url: str | None


@dataclass(frozen=True, kw_only=True)
class Visit:
    """A request by a user who is known."""

    site: Site
    request: Request
    user: User
    has_session: bool = False
    """Whether the user has signed in here, and can sign out."""

    @property
    def runtime(self) -> Runtime:
        return self.site.runtime

    @property
    def zone(self) -> tzinfo:
        """The time zone of the browser, which keeps it in a cookie."""
        return zone_of(unquote(self.request.cookies.get("actorjobs_zone", "")))

    async def now(self) -> datetime:
        """The time of the store. That of this host while the store does not answer."""

        async def ahead() -> timedelta:
            return await self.runtime.store.now() - datetime.now(UTC)

        apart = timedelta()
        with suppress(ActorJobsError):
            apart = await self.site.shared.recent("clock", ahead)
        return datetime.now(UTC) + apart

    def clock(self, at: datetime, *, is_short: bool = False) -> str:
        """A time as people read it where this browser is. Without seconds if it `is_short`."""
        return clock(at, datetime.now(UTC), self.zone, is_short=is_short)

    async def backlog(self) -> Backlog:
        """What waits, by queue."""
        return await self.site.shared.fresh("backlog", self.runtime.store.queues.backlog)

    async def queues(self) -> Sequence[QueueInfo]:
        """The queues with what operators have set."""
        return await self.site.shared.fresh("queues", self.runtime.queues.list)

    async def schedules(self) -> Sequence[ScheduleInfo]:
        """The schedules that this user sees."""
        return [*filter(self.user.scope.has, await self.site.shared.fresh("schedules", self.runtime.schedules.list))]

    async def batches(self) -> Sequence[BatchInfo]:
        """The newest batches."""
        return await self.site.shared.fresh("batches", partial(self.runtime.batches.list, limit=MOST_BATCHES))

    async def errors(self) -> Sequence[ErrorGroup]:
        """The failing runs of this user's scope by cause, with messages that not everybody may see."""
        scope = self.user.scope
        return await self.site.shared.fresh(f"errors {scope}", partial(self.runtime.errors.list, **scope.narrowed()))

    async def last_day(self) -> Sequence[Counted]:
        """The attempts of the last day by hour, queue and job."""

        async def ask() -> Sequence[Counted]:
            store = self.runtime.store
            return await store.statistics.since(await store.now() - timedelta(days=1), HOUR)

        return await self.site.shared.recent("day", ask)

    def need(self, right: Right) -> None:
        """`PolicyDenied` unless the user has this right."""
        if right not in self.user.may:
            raise PolicyDenied(f"{self.user.name} may not do this: it needs the right {right!r}")

    def need_open(self, path: str) -> None:
        """`PolicyDenied` unless what is at this address keeps to the user's scope."""
        if not self.user.scope.opens(path):
            raise self.user.scope.refusal()

    async def run(self, run_id: str) -> Run:
        """The run with this id, or with these last twelve characters. One outside the user's scope gets the same
        `RunNotFound` as one that does not exist."""
        runs = self.runtime.runs
        with suppress(RunNotFound):
            run = await runs.get(await runs.find(run_id) if len(run_id) >= SURE_CHARACTERS else run_id)
            if self.user.scope.has(run):
                return run
        raise RunNotFound(f"there is no run {run_id[:64]!r}")

    async def revealed(self, run_id: str, reason: str | None) -> Run:
        """The run with its secrets. That is on record before anybody sees them."""
        self.need("payloads")
        self.need("secrets")
        run = await self.run(run_id)
        await self.runtime.audit.note("reveal", f"run {run.id} of {run.job}", reason=reason, tenant=run.tenant)
        return run

    async def operation(self) -> Operation:
        """The change of many runs that the address names. A user with a scope finds those of the same scope only."""
        operation_id, scope = whole(self.request.path_params["id"]), self.user.scope
        found = await self.runtime.store.operations.get(operation_id)
        if found is None or not (scope.is_whole or found.scope == repr(scope)):
            raise RunNotFound(f"there is no operation {operation_id}")
        return found

    async def workers(self) -> Sequence[WorkerInfo]:
        """All workers, as they were up to a quarter of a minute ago."""

        async def ask() -> Sequence[WorkerInfo]:
            return await workers_in(self.runtime.store, await self.runtime.store.now())

        return await self.site.shared.recent("workers", ask)

    async def names(self) -> Names:
        """What people call the jobs."""
        return Names(self.runtime, await self.workers())

    async def learn(self) -> Masks:
        """Ask the workers what is secret."""
        self.site.masks.learn(await self.workers())
        return self.site.masks

    async def mask(self, run: Run) -> Mask:
        """What hides the secrets of this run."""
        mask = (await self.learn()).of(run)
        await asyncio.to_thread(mask.text, run.id)  # its first text makes it find the secrets of the payload
        return mask

    async def shown(
        self, runs: Iterable[Run], *, in_short: bool = False, found_by: Mapping[str, Any] | None = None
    ) -> list[Run]:
        """The runs as this user may see them. Nothing else of a run goes to the browser.

        `in_short` is for tables, which show only the beginning of payloads and errors. Runs are left out that a
        search for the criteria `found_by` finds by a secret only."""
        masks, may_read = await self.learn(), "payloads" in self.user.may
        if not may_read:
            return [without_contents(run) for run in runs]

        def work() -> list[Run]:
            found = [(masks.of(run), run) for run in runs]
            if found_by:
                found = [(mask, run) for mask, run in found if shows(mask.run(run), run, found_by)]
            return [mask.run(beginning_of(run) if in_short else run) for mask, run in found]

        # Payloads may be large, and the event loop belongs to the application, too.
        return await asyncio.to_thread(work)

    async def criteria_for_change(self, text: str, *, everything: bool) -> dict[str, Any]:
        """Which runs a search chooses to be changed. `InvalidOption` for one that chooses all of them, unless that is
        said with `everything`, and for one that looks for words anywhere: how many runs match would tell of secrets."""
        criteria = await self.criteria(text)
        if "search" in criteria:
            criteria = await self._placed(criteria)
        if any(value[:1] in ("{", "[") for value in criteria.get("payload", {}).values()):  # a secret may be in there
            raise InvalidOption("single values choose the runs to change, not objects and lists: payload.order.id:1042")
        if "payload" in criteria:
            criteria["jobs"] = self.site.masks.shown_jobs  # as in the list of what the search finds
            criteria = self.user.scope.narrowed(**criteria)
        # The user's scope is no choice: an empty search means all runs in it.
        if not everything and not has_criteria(chosen(None, parse_search(text))):
            raise InvalidOption(
                "the search is empty, so this would be done to every run: search for some, like job:mail, or say that "
                "you mean all of them with everything=true"
            )
        return criteria

    async def _placed(self, criteria: dict[str, Any]) -> dict[str, Any]:
        """The criteria with the place of each field that was looked for anywhere in payloads. It is where this user
        sees the field in the newest runs: elsewhere there may be a secret."""
        fields = words_of(criteria["search"])
        if any(not field.is_field for field in fields):
            raise InvalidOption("words alone cannot choose the runs to change: name a field, like order_id:1042")
        runs = await self.shown(await self.runtime.runs.list(**criteria), found_by=criteria)
        payload = dict(criteria.get("payload", {}))
        for field in fields:
            places = {place for run in runs for place in places_of(field, run.payload)}
            if runs and not places:
                raise InvalidOption(
                    f"words alone cannot choose the runs to change, and {field.text} is no field of their payloads. If "
                    f"it is a job, write job:{field.text}"
                )
            if len(places) > 1:
                some = " or ".join(f"payload.{place}:{field.value}" for place in sorted(places)[:3])
                raise InvalidOption(f"{field.name} is at several places in payloads: say which one, like {some}")
            payload[places.pop() if places else field.name] = field.value
        await self._check_searchable(payload)
        return {name: value for name, value in criteria.items() if name != "search"} | {"payload": payload}

    async def _check_searchable(self, paths: Iterable[str]) -> None:
        for path in paths:
            (await self.learn()).check_searchable(path)

    async def criteria(self, text: str) -> dict[str, Any]:
        """What a search asks for, within what the user may see. `InvalidOption` for a search that cannot be meant."""
        criteria = await criteria_of(text, self.errors)
        if "payload" in criteria or "search" in criteria:
            self.need("payloads")
        await self._check_searchable(criteria.get("payload", ()))
        return self.user.scope.narrowed(**criteria)

    async def counts(self, text: str) -> RunCounts:
        """How many of the newest runs that a search finds have each state, queue, job and tenant, for menus. Its words
        and fields of payloads are left out: the numbers would tell whether a secret matches."""
        criteria = await self.criteria(text)
        told = {name: value for name, value in criteria.items() if name not in ("search", "payload")}
        return await self.runtime.runs.counts(**told, search_seconds=FIRST_SEARCH_SECONDS)

    def query(self, name: str, default: str = "") -> str:
        """A parameter of the address."""
        return self.request.query_params.get(name, default)

    async def form(self) -> Mapping[str, Sequence[str]]:
        """The fields of a form."""
        return await form_of(self.request)

    def url(self, path: str, **query: str | None) -> str:
        """An address of the dashboard, wherever it is mounted."""
        given = {name: value for name, value in query.items() if value is not None}
        root: str = self.request.scope.get("root_path", "")
        return root + path + (f"?{urlencode(given)}" if given else "")

    def to(self, path: str, **query: str | None) -> Response:
        """Send the browser to another page, after a change."""
        return RedirectResponse(self.url(path, **query), 303)

    def back(self, form: Mapping[str, Sequence[str]], path: str) -> Response:
        """Send the browser to the page that it came from, which the form names, or to this one."""
        return RedirectResponse(own_address(self.request, first(form, "back")) or self.url(path), 303)

    async def page(self, template: str, *, status: int = 200, **context: Any) -> Response:
        """A page."""
        path = self.request.url.path.removeprefix(self.request.scope.get("root_path", ""))
        theme = self.request.cookies.get("actorjobs_theme")
        known: dict[str, Any] = {
            "visit": self,
            "site": self.site,
            "user": self.user,
            "url": self.url,
            "path": path,
            "here": self.request.url.path + (f"?{self.request.url.query}" if self.request.url.query else ""),
            "now": await self.now(),
            "zone": self.zone,
            "theme": theme if theme in ("light", "dark") else None,
            "is_live": status == 200 and template not in FORMS,
            "menu": await self.site.menu(self),
            "q": "",
            **context,
        }
        # Macros know nothing of a page, unless they are made for it.
        macros: Any = self.site.templates.get_template("macros.html").make_module(known)
        answer = HTMLResponse(self.site.templates.get_template(template).render(known, ui=macros), status)
        if SAME_SITE not in self.request.cookies:
            root = self.request.scope.get("root_path", "") or "/"
            answer.set_cookie(SAME_SITE, "1", path=root, httponly=True, samesite="strict")
        return answer


def own_address(request: Request, given: str | None) -> str | None:
    """`given`, if it is an address of this dashboard."""
    root = request.scope.get("root_path", "")
    is_own = given is not None and given.startswith(f"{root}/") and not given.startswith("//") and "\\" not in given
    return given if is_own else None


async def body_of(request: Request) -> bytes:
    """`TooLarge` for more than two megabytes: at once if the request announces them."""
    too_large = TooLarge(f"a request has at most {LARGEST_BODY:,} bytes")
    announced = request.headers.get("content-length", "").lstrip("0")
    if announced.isdecimal() and (len(announced) >= LONGEST_NUMBER or int(announced) > LARGEST_BODY):
        raise too_large
    parts: list[bytes] = []
    size = 0
    async for part in request.stream():
        parts.append(part)
        size += len(part)
        if size > LARGEST_BODY:
            raise too_large
    return b"".join(parts)


async def form_of(request: Request) -> Mapping[str, Sequence[str]]:
    """The fields of a form. `TooLarge` for too many."""
    text = (await body_of(request)).decode(errors="replace")
    try:
        return parse_qs(text, keep_blank_values=True, max_num_fields=MOST_FIELDS)
    except ValueError:
        raise TooLarge(f"a form has at most {MOST_FIELDS:,} fields") from None


def whole(text: str) -> int:
    """A whole number from a form or an address. `InvalidOption` for anything else."""
    if not (text.isascii() and text.isdigit() and len(text) < LONGEST_NUMBER):
        raise InvalidOption(f"{text[:20]!r} is not a whole number that can be meant here")
    return int(text)


def first(form: Mapping[str, Sequence[str]], name: str) -> str | None:
    """The first value of a field; None if it is missing or empty."""
    return next((value for value in form.get(name, ()) if value.strip()), None)
