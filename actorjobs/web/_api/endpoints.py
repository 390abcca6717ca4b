"""The admin API: the same questions and changes as JSON. Its OpenAPI document is made from this file."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, Literal, TypeAlias, cast

import orjson
from pydantic import BaseModel, Field, ValidationError
from starlette.responses import Response

from actorjobs._admin.filters import LOWEST_RATE
from actorjobs._admin.runs import MOST_PER_PAGE
from actorjobs._model.run import HistoryEntry, Run
from actorjobs._runtime.audited_dispatch import dispatch_on_record
from actorjobs._store.records import ErrorGroup, LimitUse, QueueInfo, RunCounts
from actorjobs.errors import InvalidOption
from actorjobs.web import _actions as changes
from actorjobs.web._actions import time_in
from actorjobs.web._api.openapi import Body, Endpoint, openapi
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import body_of, whole
from actorjobs.web._pages.errors import causes_of
from actorjobs.web._pages.fleet import need_queue
from actorjobs.web._pages.forms import typed
from actorjobs.web._pages.limits import change_limit
from actorjobs.web._pages.runs import found
from actorjobs.web._render.redaction import restored
from actorjobs.web._request import Visit
from actorjobs.web._search import notes

PREFIX: Final = "/api/v1"

Verb: TypeAlias = Literal["cancel", "retry", "replay", "reschedule", "delete"]


class Dispatch(Body):
    """A run to be created. The header `Idempotency-Key` makes repeating the request harmless."""

    job: str = Field(description="The name of the job. This process must know it.")
    payload: Any = None
    queue: str | None = None
    delay: float | None = Field(None, ge=0, description="Seconds until the run may start.")
    priority: int | None = Field(None, ge=0, le=9)
    tags: list[str] | None = None
    tenant: str | None = None


class RunChange(Body):
    """Why, and for `reschedule` when: a time, or how long from now, like 5m."""

    reason: str | None = None
    at: str | None = None


class Replay(Body):
    """A payload in the place of the old one, if it is given."""

    reason: str | None = None
    payload: Any = None


class Reveal(Body):
    """Why the secrets are needed."""

    reason: str | None = None


class NewMessage(Body):
    """What a run waits for. Of several messages with one key it gets the first."""

    name: str
    value: Any = None
    key: str | None = None


class BulkChange(Body):
    """Changes all runs that match a search. Without a search, `everything` has to be true."""

    verb: Verb
    q: str = Field("", description="A search, as in the dashboard: state:dead_lettered job:mail")
    everything: bool = Field(False, description="Change every run that this can be done to.")
    reason: str | None = None
    at: str | None = None
    rate: float | None = Field(None, ge=LOWEST_RATE, description="Runs per second at most.")
    dry_run: bool = False


class QueueSettings(Body):
    """What is left out stays as it is. A concurrency of 0 is what the application declares."""

    is_paused: bool | None = None
    reason: str | None = None
    concurrency: int | None = Field(None, ge=0, le=10_000)


class LimitSettings(Body):
    """The limit of a key. A concurrency of 0 pauses its runs."""

    key: str = Field(description="Such as crm-api, customer_id=42, customer_id or tenant=acme.")
    concurrency: int | None = Field(None, ge=0, description="So many runs work at once.")
    rate: int | None = Field(None, ge=1, description="So many runs start in `per` seconds.")
    per: float | None = Field(None, gt=0, description="Seconds; 1 by default.")
    reason: str | None = None


class Created(BaseModel):
    """A run. `existing` if it was there before."""

    id: str
    existing: bool


class RunList(BaseModel):
    """A page of runs. Without a cursor it is the last one. The verdicts say by id why runs do not start. If a search
    has found nothing, the notes say how its words were understood."""

    runs: list[Run]
    verdicts: dict[str, str]
    cursor: str | None
    notes: list[str]


class Explained(BaseModel):
    """Why a run is not running."""

    verdict: str
    reasons: list[str]


class Started(BaseModel):
    """The operation that changes the runs, or with `dry_run` how many match."""

    operation: int | None = None
    matched: int | None = None


class Progress(BaseModel):
    """How far an operation is. `total` is 0 until it is known. At the end it has changed so many `runs`, `skipped`
    those that had changed meanwhile, and could not change the others: `failed` has the first few, with the reason. A
    `problem` says why it ended early."""

    id: int
    act: str
    target: str
    so_far: int
    total: int
    is_over: bool
    runs: int | None
    skipped: int
    failed: dict[str, str]
    problem: str | None


async def _body(visit: Visit, kind: type[Any]) -> Any:
    raw = await body_of(visit.request)
    try:
        return kind.model_validate_json(raw or b"{}")
    except ValidationError as error:
        first = error.errors(include_input=False, include_url=False)[0]
        where = ".".join(map(str, first["loc"])) or "the body"
        raise InvalidOption(f"{where}: {first['msg']}") from None


async def runs(visit: Visit) -> Any:
    """A page of runs, newest first. Go on with its cursor until that is null."""
    limit = whole(visit.query("limit", "50"))
    if not 1 <= limit <= MOST_PER_PAGE:
        raise InvalidOption(f"limit is a number from 1 to {MOST_PER_PAGE}")
    shown, cursor = await found(visit, visit.query("q"), limit, visit.query("cursor") or None)
    verdicts = await visit.runtime.runs.verdicts(shown)
    return {"runs": shown, "verdicts": verdicts, "cursor": cursor, "notes": [] if shown else notes(visit.query("q"))}


async def counts(visit: Visit) -> Any:
    """How many of the newest runs that match have each state, queue, job and tenant. Words and fields of payloads are
    left out of the search."""
    return await visit.search.counts(visit.query("q"))


async def run(visit: Visit) -> Any:
    """One run."""
    [shown] = await visit.redactor.shown([await visit.data.run(visit.request.path_params["id"])])
    return shown


async def history(visit: Visit) -> Any:
    """Everything that happened to a run."""
    require(visit.user, "payloads")
    run = await visit.data.run(visit.request.path_params["id"])
    mask = await visit.redactor.mask(run)
    return [
        replace(entry, detail={key: mask.text(str(value)) for key, value in entry.detail.items()})
        for entry in await visit.runtime.runs.history(run.id)
    ]


async def explain(visit: Visit) -> Any:
    """Why a run is not running. The reasons are only for those who may read payloads."""
    run = await visit.data.run(visit.request.path_params["id"])
    mask, scope = await visit.redactor.mask(run), visit.user.scope
    explained = await visit.runtime.runs.explain(run.id, only=None if scope.is_whole else scope.has)
    reasons = explained.reasons if "payloads" in visit.user.may else ()
    return {"verdict": explained.verdict, "reasons": [mask.text(reason) for reason in reasons]}


async def dispatch(visit: Visit) -> Any:
    """Dispatch a run."""
    require(visit.user, "dispatch")
    asked, scope = await _body(visit, Dispatch), visit.user.scope
    asked.tenant = asked.tenant or scope.tenant
    if scope.jobs is not None and asked.job not in scope.jobs:  # before errors tell which jobs there are
        raise scope.refusal()
    options = {name: getattr(asked, name) for name in ("queue", "delay", "priority", "tags", "tenant")}
    options["idempotency_key"] = visit.request.headers.get("idempotency-key")
    given: Any = {name: value for name, value in options.items() if value is not None}
    envelope = visit.runtime.envelope(asked.job, asked.payload, **given)
    scope.check_dispatch(envelope, visit.runtime.definition(asked.job).queue)
    [handle] = await dispatch_on_record(visit.runtime, [envelope])
    return {"id": handle.id, "existing": handle.existing}


async def change(visit: Visit) -> Any:
    """Cancel, retry, reschedule or delete a run."""
    verb = visit.request.path_params["verb"]
    changes.need_verb(visit, verb)
    run, asked = await visit.data.run(visit.request.path_params["id"]), await _body(visit, RunChange)
    await changes.change_one(visit, verb, run, reason=asked.reason, at=asked.at)
    return None if verb == "delete" else (await visit.redactor.shown([await visit.data.run(run.id)]))[0]


async def replay(visit: Visit) -> Any:
    """Do the same again as a new run."""
    require(visit.user, "retry")
    run, asked = await visit.data.run(visit.request.path_params["id"]), await _body(visit, Replay)
    if asked.payload is None:
        new = await visit.runtime.runs.replay_run(run.id, reason=asked.reason)
    else:
        changes.need_editing(visit)
        [shown] = await visit.redactor.shown([run])
        definition = visit.runtime.definition(run.job)
        payload = restored(asked.payload, shown.payload, run.payload)
        new = await changes.replay_edited(visit, run, lambda: typed(definition, payload), asked.reason)
    return {"id": new, "existing": False}


async def reveal(visit: Visit) -> Any:
    """The run with its secrets. This is put on record."""
    return await visit.redactor.revealed(visit.request.path_params["id"], (await _body(visit, Reveal)).reason)


async def send(visit: Visit) -> Any:
    """Send a message to a run."""
    asked = await _body(visit, NewMessage)
    await changes.send(visit, asked.name, asked.value, key=asked.key)
    return None


async def bulk(visit: Visit) -> Any:
    """Change all runs that match."""
    asked = await _body(visit, BulkChange)
    changes.need_verb(visit, asked.verb)
    criteria = await visit.search.criteria_for_change(asked.q, everything=asked.everything)
    if asked.dry_run:
        return {"matched": await changes.count(visit, asked.verb, criteria)}
    operation_id = await changes.start(
        visit,
        asked.verb,
        criteria=criteria,
        reason=asked.reason,
        run_at=time_in(asked.at),
        rate=asked.rate,
    )
    return {"operation": operation_id}


async def operation(visit: Visit) -> Any:
    """The progress of a change of many runs."""
    known = await visit.data.operation(whole(visit.request.path_params["id"]))
    return {name: getattr(known, name) for name in Progress.model_fields}


async def queues(visit: Visit) -> Any:
    """All queues."""
    return [one for one in await visit.runtime.queues.list() if visit.user.scope.has_queue(one.name)]


async def queue(visit: Visit) -> Any:
    """Pause, resume or scale a queue."""
    name, asked = need_queue(visit), await _body(visit, QueueSettings)
    found = None
    if asked.is_paused is not None:
        change = visit.runtime.queues.pause(name, reason=asked.reason) if asked.is_paused else None
        found = await (change or visit.runtime.queues.resume(name))
    if asked.concurrency is not None:
        found = await visit.runtime.queues.scale(name, asked.concurrency or None)
    if found is None:
        raise InvalidOption("say what to change: is_paused or concurrency")
    return found


async def limits(visit: Visit) -> Any:
    """Limits, and how much of them is used."""
    return await visit.runtime.limits.list()


async def limit(visit: Visit) -> Any:
    """Change a limit. With nothing but the key, what the application declares holds again."""
    return await change_limit(visit, **(await _body(visit, LimitSettings)).model_dump())


async def errors(visit: Visit) -> Any:
    """Failing runs, grouped by cause."""
    return await causes_of(visit)


async def document(visit: Visit) -> Any:
    """This document."""
    return openapi(visit.render.url(PREFIX), ENDPOINTS)


_ID: Final = "/runs/{id}"
ENDPOINTS: Final[Sequence[Endpoint]] = (
    Endpoint(
        method="GET",
        path="/runs",
        handler=runs,
        answers=RunList,
        query={
            "q": ("string", "A search, as in the dashboard: state:dead_lettered job:mail"),
            "limit": ("integer", "From 1 to 1000."),
            "cursor": ("string", "Of the page before."),
        },
    ),
    Endpoint(method="POST", path="/runs", handler=dispatch, answers=Created, body=Dispatch, is_repeatable=True),
    Endpoint(
        method="GET",
        path="/counts",
        handler=counts,
        answers=RunCounts,
        query={"q": ("string", "A search, as in the dashboard: state:dead_lettered job:mail")},
    ),
    Endpoint(method="POST", path="/bulk", handler=bulk, answers=Started, body=BulkChange),
    Endpoint(method="GET", path="/operations/{id}", handler=operation, answers=Progress),
    Endpoint(method="GET", path=_ID, handler=run, answers=Run),
    Endpoint(method="GET", path=_ID + "/history", handler=history, answers=list[HistoryEntry]),
    Endpoint(method="GET", path=_ID + "/explain", handler=explain, answers=Explained),
    Endpoint(method="POST", path=_ID + "/replay", handler=replay, answers=Created, body=Replay),
    Endpoint(method="POST", path=_ID + "/messages", handler=send, answers=None, body=NewMessage),
    Endpoint(method="POST", path=_ID + "/reveal", handler=reveal, answers=Run, body=Reveal),
    Endpoint(method="POST", path=_ID + "/{verb}", handler=change, answers=Run | None, body=RunChange),
    Endpoint(method="GET", path="/queues", handler=queues, answers=list[QueueInfo]),
    Endpoint(method="PATCH", path="/queues/{name}", handler=queue, answers=QueueInfo, body=QueueSettings),
    Endpoint(method="GET", path="/limits", handler=limits, answers=list[LimitUse]),
    Endpoint(method="PUT", path="/limits", handler=limit, answers=LimitUse, body=LimitSettings),
    Endpoint(method="GET", path="/errors", handler=errors, answers=list[ErrorGroup]),
    Endpoint(method="GET", path="/openapi.json", handler=document, answers=dict[str, Any]),
)


def answer(value: Any) -> Response:
    """The answer as JSON."""
    return Response(orjson.dumps(value, default=_plain), media_type="application/json")


def _plain(value: Any) -> Any:
    return [*cast("Iterable[Any]", value)] if isinstance(value, tuple | set | frozenset) else str(value)


def problem(status: int, detail: str) -> Response:
    """RFC 9457: what is wrong, for people and programs."""
    title = {401: "Unauthorized", 403: "Forbidden", 404: "Not Found", 409: "Conflict", 413: "Content Too Large"}
    body = {
        "title": title.get(status, "Unavailable" if status >= 500 else "Bad request"),
        "status": status,
        "detail": detail,
    }
    return Response(orjson.dumps(body), status, media_type="application/problem+json")
