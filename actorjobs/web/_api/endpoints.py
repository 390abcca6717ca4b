"""The admin API: the same questions and changes as JSON. Its OpenAPI document is made from this file."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, Literal, TypeAlias, cast

import orjson
from pydantic import BaseModel, Field, ValidationError
from starlette.responses import Response

from actorjobs._admin.filters import MIN_RATE
from actorjobs._admin.runs import MAX_PAGE_SIZE
from actorjobs._model.run import HistoryEntry, Run
from actorjobs._runtime.audited_dispatch import dispatch_with_audit
from actorjobs._store.records import ErrorGroup, LimitUsage, QueueInfo, RunCounts
from actorjobs.errors import InvalidOption
from actorjobs.web import _actions as changes
from actorjobs.web._actions import parse_due_time
from actorjobs.web._api.openapi import Body, Endpoint, openapi
from actorjobs.web._auth.permissions import require
from actorjobs.web._http import parse_int, read_body
from actorjobs.web._pages.errors import load_error_groups
from actorjobs.web._pages.fleet import require_queue
from actorjobs.web._pages.forms import typed
from actorjobs.web._pages.limits import change_limit
from actorjobs.web._pages.runs import found
from actorjobs.web._render.redaction import restore_secrets
from actorjobs.web._request import RequestContext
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

    action: Verb
    q: str = Field("", description="A search, as in the dashboard: state:dead_lettered job:mail")
    everything: bool = Field(False, description="Change every run that this can be done to.")
    reason: str | None = None
    at: str | None = None
    rate: float | None = Field(None, ge=MIN_RATE, description="Runs per second at most.")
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
    statuses: dict[str, str]
    cursor: str | None
    notes: list[str]


class ExplanationResponse(BaseModel):
    """Why a run is not running."""

    status: str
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
    action: str
    target: str
    processed: int
    total: int
    is_finished: bool
    runs: int | None
    skipped: int
    failed: dict[str, str]
    error: str | None


async def _body(ctx: RequestContext, kind: type[Any]) -> Any:
    raw = await read_body(ctx.request)
    try:
        return kind.model_validate_json(raw or b"{}")
    except ValidationError as error:
        first = error.errors(include_input=False, include_url=False)[0]
        where = ".".join(map(str, first["loc"])) or "the body"
        raise InvalidOption(f"{where}: {first['msg']}") from None


async def runs(ctx: RequestContext) -> Any:
    """A page of runs, newest first. Go on with its cursor until that is null."""
    limit = parse_int(ctx.query("limit", "50"))
    if not 1 <= limit <= MAX_PAGE_SIZE:
        raise InvalidOption(f"limit is a number from 1 to {MAX_PAGE_SIZE}")
    shown, cursor = await found(ctx, ctx.query("q"), limit, ctx.query("cursor") or None)
    statuses = await ctx.runtime.runs.statuses(shown)
    return {"runs": shown, "statuses": statuses, "cursor": cursor, "notes": [] if shown else notes(ctx.query("q"))}


async def counts(ctx: RequestContext) -> Any:
    """How many of the newest runs that match have each state, queue, job and tenant. Words and fields of payloads are
    left out of the search."""
    return await ctx.search.counts(ctx.query("q"))


async def run(ctx: RequestContext) -> Any:
    """One run."""
    [shown] = await ctx.redactor.redact([await ctx.data.run(ctx.request.path_params["id"])])
    return shown


async def history(ctx: RequestContext) -> Any:
    """Everything that happened to a run."""
    require(ctx.user, "payloads")
    run = await ctx.data.run(ctx.request.path_params["id"])
    mask = await ctx.redactor.for_run(run)
    return [
        replace(entry, detail={key: mask.text(str(value)) for key, value in entry.detail.items()})
        for entry in await ctx.runtime.runs.history(run.id)
    ]


async def explain(ctx: RequestContext) -> Any:
    """Why a run is not running. The reasons are only for those who may read payloads."""
    run = await ctx.data.run(ctx.request.path_params["id"])
    mask, scope = await ctx.redactor.for_run(run), ctx.user.scope
    explained = await ctx.runtime.runs.explain(run.id, only=None if scope.is_unrestricted else scope.contains)
    reasons = explained.reasons if "payloads" in ctx.user.permissions else ()
    return {"status": explained.status, "reasons": [mask.text(reason) for reason in reasons]}


async def dispatch(ctx: RequestContext) -> Any:
    """Dispatch a run."""
    require(ctx.user, "dispatch")
    asked, scope = await _body(ctx, Dispatch), ctx.user.scope
    asked.tenant = asked.tenant or scope.tenant
    if scope.jobs is not None and asked.job not in scope.jobs:  # before errors tell which jobs there are
        raise scope.denied_error()
    options = {name: getattr(asked, name) for name in ("queue", "delay", "priority", "tags", "tenant")}
    options["idempotency_key"] = ctx.request.headers.get("idempotency-key")
    given: Any = {name: value for name, value in options.items() if value is not None}
    envelope = ctx.runtime.envelope(asked.job, asked.payload, **given)
    scope.check_dispatch(envelope, ctx.runtime.definition(asked.job).queue)
    [handle] = await dispatch_with_audit(ctx.runtime, [envelope])
    return {"id": handle.id, "existing": handle.existing}


async def change(ctx: RequestContext) -> Any:
    """Cancel, retry, reschedule or delete a run."""
    verb = ctx.request.path_params["verb"]
    changes.require_action(ctx, verb)
    run, asked = await ctx.data.run(ctx.request.path_params["id"]), await _body(ctx, RunChange)
    await changes.change_one(ctx, verb, run, reason=asked.reason, at=asked.at)
    return None if verb == "delete" else (await ctx.redactor.redact([await ctx.data.run(run.id)]))[0]


async def replay(ctx: RequestContext) -> Any:
    """Do the same again as a new run."""
    require(ctx.user, "retry")
    run, asked = await ctx.data.run(ctx.request.path_params["id"]), await _body(ctx, Replay)
    if asked.payload is None:
        new = await ctx.runtime.runs.replay_run(run.id, reason=asked.reason)
    else:
        changes.require_edit_permission(ctx)
        [shown] = await ctx.redactor.redact([run])
        definition = ctx.runtime.definition(run.job)
        payload = restore_secrets(asked.payload, shown.payload, run.payload)
        new = await changes.replay_edited(ctx, run, lambda: typed(definition, payload), asked.reason)
    return {"id": new, "existing": False}


async def reveal(ctx: RequestContext) -> Any:
    """The run with its secrets. This is put on record."""
    return await ctx.redactor.reveal(ctx.request.path_params["id"], (await _body(ctx, Reveal)).reason)


async def send(ctx: RequestContext) -> Any:
    """Send a message to a run."""
    asked = await _body(ctx, NewMessage)
    await changes.send(ctx, asked.name, asked.value, key=asked.key)
    return None


async def bulk(ctx: RequestContext) -> Any:
    """Change all runs that match."""
    asked = await _body(ctx, BulkChange)
    changes.require_action(ctx, asked.verb)
    criteria = await ctx.search.criteria_for_change(asked.q, everything=asked.everything)
    if asked.dry_run:
        return {"matched": await changes.count(ctx, asked.verb, criteria)}
    operation_id = await changes.start(
        ctx,
        asked.verb,
        criteria=criteria,
        reason=asked.reason,
        run_at=parse_due_time(asked.at),
        rate=asked.rate,
    )
    return {"operation": operation_id}


async def operation(ctx: RequestContext) -> Any:
    """The progress of a change of many runs."""
    known = await ctx.data.operation(parse_int(ctx.request.path_params["id"]))
    return {name: getattr(known, name) for name in Progress.model_fields}


async def queues(ctx: RequestContext) -> Any:
    """All queues."""
    return [one for one in await ctx.runtime.queues.list() if ctx.user.scope.has_queue(one.name)]


async def queue(ctx: RequestContext) -> Any:
    """Pause, resume or scale a queue."""
    name, asked = require_queue(ctx), await _body(ctx, QueueSettings)
    found = None
    if asked.is_paused is not None:
        change = ctx.runtime.queues.pause(name, reason=asked.reason) if asked.is_paused else None
        found = await (change or ctx.runtime.queues.resume(name))
    if asked.concurrency is not None:
        found = await ctx.runtime.queues.scale(name, asked.concurrency or None)
    if found is None:
        raise InvalidOption("say what to change: is_paused or concurrency")
    return found


async def limits(ctx: RequestContext) -> Any:
    """Limits, and how much of them is used."""
    return await ctx.runtime.limits.list()


async def limit(ctx: RequestContext) -> Any:
    """Change a limit. With nothing but the key, what the application declares holds again."""
    return await change_limit(ctx, **(await _body(ctx, LimitSettings)).model_dump())


async def errors(ctx: RequestContext) -> Any:
    """Failing runs, grouped by cause."""
    return await load_error_groups(ctx)


async def document(ctx: RequestContext) -> Any:
    """This document."""
    return openapi(ctx.render.url(PREFIX), ENDPOINTS)


_ID: Final = "/runs/{id}"
ENDPOINTS: Final[Sequence[Endpoint]] = (
    Endpoint(
        method="GET",
        path="/runs",
        handler=runs,
        response_type=RunList,
        query={
            "q": ("string", "A search, as in the dashboard: state:dead_lettered job:mail"),
            "limit": ("integer", "From 1 to 1000."),
            "cursor": ("string", "Of the page before."),
        },
    ),
    Endpoint(method="POST", path="/runs", handler=dispatch, response_type=Created, body=Dispatch, is_idempotent=True),
    Endpoint(
        method="GET",
        path="/counts",
        handler=counts,
        response_type=RunCounts,
        query={"q": ("string", "A search, as in the dashboard: state:dead_lettered job:mail")},
    ),
    Endpoint(method="POST", path="/bulk", handler=bulk, response_type=Started, body=BulkChange),
    Endpoint(method="GET", path="/operations/{id}", handler=operation, response_type=Progress),
    Endpoint(method="GET", path=_ID, handler=run, response_type=Run),
    Endpoint(method="GET", path=_ID + "/history", handler=history, response_type=list[HistoryEntry]),
    Endpoint(method="GET", path=_ID + "/explain", handler=explain, response_type=ExplanationResponse),
    Endpoint(method="POST", path=_ID + "/replay", handler=replay, response_type=Created, body=Replay),
    Endpoint(method="POST", path=_ID + "/messages", handler=send, response_type=None, body=NewMessage),
    Endpoint(method="POST", path=_ID + "/reveal", handler=reveal, response_type=Run, body=Reveal),
    Endpoint(method="POST", path=_ID + "/{verb}", handler=change, response_type=Run | None, body=RunChange),
    Endpoint(method="GET", path="/queues", handler=queues, response_type=list[QueueInfo]),
    Endpoint(method="PATCH", path="/queues/{name}", handler=queue, response_type=QueueInfo, body=QueueSettings),
    Endpoint(method="GET", path="/limits", handler=limits, response_type=list[LimitUsage]),
    Endpoint(method="PUT", path="/limits", handler=limit, response_type=LimitUsage, body=LimitSettings),
    Endpoint(method="GET", path="/errors", handler=errors, response_type=list[ErrorGroup]),
    Endpoint(method="GET", path="/openapi.json", handler=document, response_type=dict[str, Any]),
)


def json_response(value: Any) -> Response:
    """The answer as JSON."""
    return Response(orjson.dumps(value, default=_plain), media_type="application/json")


def _plain(value: Any) -> Any:
    return [*cast("Iterable[Any]", value)] if isinstance(value, tuple | set | frozenset) else str(value)


def problem_response(status: int, detail: str) -> Response:
    """RFC 9457: what is wrong, for people and programs."""
    title = {401: "Unauthorized", 403: "Forbidden", 404: "Not Found", 409: "Conflict", 413: "Content Too Large"}
    body = {
        "title": title.get(status, "Unavailable" if status >= 500 else "Bad request"),
        "status": status,
        "detail": detail,
    }
    return Response(orjson.dumps(body), status, media_type="application/problem+json")
