"""The pages about runs: the list, one run, and changes of many."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

import orjson
from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import LAST_ERROR
from actorjobs._admin.filters import parse_rate
from actorjobs._admin.runs import MAX_PAGE_SIZE, filter_page
from actorjobs._codec.redaction import OBJECTS, Redactor
from actorjobs._jobs.steps.names import awaited_messages
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Attempt, ErrorInfo, HistoryEntry, Run, RunState, accepted_at, is_run_id
from actorjobs._store.records import RunCounts, RunPage
from actorjobs._store.search.terms import parse_words
from actorjobs.errors import InvalidOption, PayloadInvalid, RunStateConflict
from actorjobs.web import _actions as changes
from actorjobs.web._actions import allowed_actions, parse_due_time
from actorjobs.web._http import first, parse_int
from actorjobs.web._pages.forms import build_fields, parse_payload, typed
from actorjobs.web._pages.run_table import build_rows, pairs
from actorjobs.web._render.formatting import localized, plural
from actorjobs.web._render.redaction import restore_secrets
from actorjobs.web._render.timeline import timeline
from actorjobs.web._request import RequestContext
from actorjobs.web._search import FIRST_SEARCH_SECONDS, get_term, notes, parse_run_id, parse_search, with_term

PER_PAGE: Final = 50
MOST_VALUES: Final = 12
SPANS: Final = ("1h", "24h", "7d")
STATES: Final = (
    RunState.QUEUED,
    RunState.RUNNING,
    RunState.RETRYING,
    RunState.SCHEDULED,
    RunState.DEAD_LETTERED,
    RunState.SUCCEEDED,
    RunState.CANCELED,
    RunState.EXPIRED,
)
MOST_CHILDREN: Final = 20
MOST_IDS: Final = 1000
MOST_DETAILS: Final = 120
"""Characters: a whole error stands elsewhere on the page."""
SHOWN: Final = ("result", "checkpoint", "meta")
"""What is shown as JSON beside the payload."""


async def listed(ctx: RequestContext) -> Response:
    """`/runs`"""
    text, problem = ctx.query("q"), None
    if (run_id := parse_run_id(text)) is not None:
        return ctx.render.to(f"/runs/{run_id}")
    runs: list[Run] = []
    cursor = ctx.query("cursor") or None
    after: str | None = None
    counts: RunCounts | None = None
    try:
        (runs, after), counts = await asyncio.gather(
            found(ctx, text, PER_PAGE, cursor, truncate=True), _counts(ctx, text)
        )
    except InvalidOption as error:
        problem = str(error)
    words = [] if problem else parse_words(parse_search(text).get("search"))
    is_all = cursor is after is None
    if counts is None and is_all and runs and not get_term(text, "state"):
        counts = _counted(runs)
    return await ctx.render.page(
        "runs.html",
        status=422 if problem else 200,
        title=_title([word.text for word in words], len(runs) if is_all else None),
        rows=await build_rows(ctx, runs, is_shown=True),
        q=text,
        syntax=[word.value for word in words],
        counts=counts,
        state=get_term(text, "state"),
        states=[(state, with_term(text, "state", state)) for state in STATES],
        every=with_term(text, "state", None),
        filters=_filters(text, counts),
        verbs=allowed_actions(ctx.user),
        can_change_all=all(word.is_field for word in words),
        notes=[] if runs or problem else notes(text),
        cursor=cursor,
        after=after,
        last_error=problem,
        # The id of a damaged row tells no time.
        searched_to=accepted_at(after) if after and is_run_id(after) and len(runs) < PER_PAGE else None,
    )


def _title(words: Sequence[str], number: int | None) -> str:
    if not words:
        return "Runs"
    named = " and ".join([", ".join(words[:-1]), words[-1]]) if len(words) > 1 else words[0]
    return f"{'Runs' if number is None else plural(number, 'run') if number else 'No run'} with {named}"


async def _counts(ctx: RequestContext, text: str) -> RunCounts | None:
    """How many runs match, in any state. None for a search in payloads: that number would tell what is secret."""
    all_states = with_term(text, "state", None)
    if not {"search", "payload"}.isdisjoint(parse_search(all_states)):
        return None
    return await ctx.state.cache.fresh(f"counts {ctx.user.scope} {all_states}", partial(ctx.search.counts, all_states))


def _counted(runs: Sequence[Run]) -> RunCounts:
    """The numbers of what the page shows, if that is all."""
    states, queues, jobs, tenants = (
        dict(Counter(names).most_common())
        for names in (
            [str(run.state) for run in runs],
            [run.queue for run in runs],
            [run.job for run in runs],
            [run.tenant for run in runs if run.tenant],
        )
    )
    return RunCounts(states=states, queues=queues, jobs=jobs, tenants=tenants, is_exact=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Menu:
    """A menu above the list. `values` are what can be chosen, each with its number, if that is known, and the search
    for it. `without` is the search without this filter."""

    label: str
    chosen: str | None
    without: str
    values: Sequence[tuple[str, int | None, str]]


def _filters(text: str, counts: RunCounts | None) -> list[Menu]:
    known: dict[str, Mapping[str, int | None]] = {"since": dict.fromkeys(SPANS)}
    if counts is not None:
        known = {"queue": counts.queues, "job": counts.jobs, "tenant": counts.tenants} | known
    return [
        Menu(
            label=name.capitalize(),
            chosen=get_term(text, name),
            without=with_term(text, name, None),
            values=[
                (value, number if counts is not None and counts.is_exact else None, with_term(text, name, value))
                for value, number in [*values.items()][:MOST_VALUES]
            ],
        )
        for name, values in known.items()
        if values
    ]


async def found(
    ctx: RequestContext, text: str, limit: int, cursor: str | None, *, truncate: bool = False
) -> tuple[list[Run], str | None]:
    """A page of a search as this user may see it, and the next cursor."""
    criteria = await ctx.search.criteria(text)
    told = {name: value for name, value in criteria.items() if name in ("search", "payload")}
    seconds = FIRST_SEARCH_SECONDS if cursor is None else None

    async def load(number: int, after: str | None) -> RunPage:
        number = min(max(number, PER_PAGE), MAX_PAGE_SIZE)  # so that one more query does not tell of a secret, either
        return await ctx.runtime.runs.list(**criteria, limit=number, cursor=after, search_seconds=seconds)

    async def keep(runs: Sequence[Run]) -> Sequence[Run]:
        return await ctx.redactor.redact(runs, truncate=truncate, found_by=told)

    if told:
        page = await filter_page(load, keep, limit, cursor)
        return [*page.runs], page.cursor
    page = await ctx.runtime.runs.list(**criteria, limit=limit, cursor=cursor, search_seconds=seconds)
    return await ctx.redactor.redact(page, truncate=truncate), page.cursor


async def shown(ctx: RequestContext) -> Response:
    """`/runs/{id}`"""
    run = await ctx.data.run(ctx.request.path_params["id"])
    runs, scope = ctx.runtime.runs, ctx.user.scope
    attempts, steps, history, explained, children = await asyncio.gather(
        runs.attempts(run.id),
        runs.steps(run.id),
        runs.history(run.id),
        runs.explain(run.id, only=None if scope.is_unrestricted else scope.contains),
        runs.list(**scope.restrict(parent=run.id, since=run.inserted_at), limit=MOST_CHILDREN),
    )
    now, mask, may_read = await ctx.data.now(), await ctx.redactor.for_run(run), "payloads" in ctx.user.permissions
    [told] = await ctx.redactor.redact([run])
    attempts = [replace(one, error=error) for one, error in zip(attempts, _errors(attempts, told), strict=True)]
    # Some reasons name commands, and the last error has a place of its own.
    reasons = [mask.text(one) for one in explained.reasons if may_read and not one.startswith(("`", LAST_ERROR))]
    return await ctx.render.page(
        "run.html",
        run=told,
        pairs=pairs(told.payload, (await ctx.data.names()).display_fields(run.job)) if may_read else [],
        attempts=attempts,
        error=told.errors[-1] if told.errors and run.state is not RunState.SUCCEEDED else None,
        messages=awaited_messages(steps) if run.state not in TERMINAL and "dispatch" in ctx.user.permissions else [],
        history=[(entry, _details(entry, mask) if may_read else "") for entry in history],
        run_status=explained.status,
        over_at=_over_at(told),
        reasons=[localized(reason, now, ctx.render.zone) for reason in reasons],
        timeline=timeline(told, attempts, steps, children.runs, history, now, ctx.render.clock),
        children=await build_rows(ctx, children),
        has_more_children=len(children) == MOST_CHILDREN,
        worked=sum(((one.ended_at or now) - one.started_at for one in attempts if one.started_at), timedelta()),
        contents={name: value for name in SHOWN if (value := getattr(told, name)) not in (None, {})},
        is_known=ctx.runtime.find(run.job) is not None,
        verbs=allowed_actions(ctx.user, run.state),
        can_reveal=may_read and "secrets" in ctx.user.permissions and _contents(told) != _contents(run),
    )


def _over_at(run: Run) -> datetime | None:
    """When a run will be over if it gets on as before. None if its progress does not say."""
    done: float = (run.progress or {}).get("fraction", 0.0)
    if not 0 < done < 1 or run.attempted_at is None or run.progress_at is None or run.checkpoint:
        return None  # after a checkpoint it may have begun in the middle
    return run.attempted_at + (run.progress_at - run.attempted_at) / done


def _errors(attempts: Sequence[Attempt], run: Run) -> list[ErrorInfo | None]:
    """The errors of the attempts, as they may be shown."""
    by_attempt = {error.attempt: error for error in run.errors}
    return [by_attempt.get(attempt.number) for attempt in attempts]


def _details(entry: HistoryEntry, mask: Redactor) -> str:
    return mask.text(
        "; ".join(f"{key}: {str(value)[:MOST_DETAILS]}" for key, value in entry.detail.items() if value is not None)
    )


async def changed(ctx: RequestContext) -> Response:
    """`POST /runs/{id}/{verb}`"""
    verb = ctx.request.path_params["verb"]
    changes.require_action(ctx, verb)
    run, form = await ctx.data.run(ctx.request.path_params["id"]), await ctx.form()
    if verb == "replay":
        check_unreplayed(run, form)
    new = await changes.change_one(ctx, verb, run, reason=first(form, "reason"), at=first(form, "at"))
    return ctx.render.to("/runs" if verb == "delete" else f"/runs/{new if verb == 'replay' else run.id}")


async def revealed(ctx: RequestContext) -> Response:
    """`POST /runs/{id}/reveal`"""
    run = await ctx.redactor.reveal(ctx.request.path_params["id"], first(await ctx.form(), "reason"))
    return await ctx.render.page("secrets.html", run=run, contents=_contents(run))


def _contents(run: Run) -> dict[str, object]:
    """All parts of a run that may have secrets."""
    parts = {name: getattr(run, name) for name in ("payload", "result", *OBJECTS)}
    parts["errors"] = [error.message for error in run.errors]
    return {name: value for name, value in parts.items() if value not in (None, {}, [])}


async def answered(ctx: RequestContext) -> Response:
    """`POST /runs/{id}/messages`: what the run waits for, as JSON or as plain text."""
    form = await ctx.form()
    text = first(form, "value") or ""
    try:
        value = orjson.loads(text or "null")
    except orjson.JSONDecodeError:
        value = text
    run = await changes.send(ctx, first(form, "name") or "", value)
    return ctx.render.to(f"/runs/{run.id}")


async def replayed(ctx: RequestContext) -> Response:
    """`/runs/{id}/edit`: replay with another payload."""
    changes.require_edit_permission(ctx)
    run = await ctx.data.run(ctx.request.path_params["id"])
    definition = ctx.runtime.definition(run.job)
    [told] = await ctx.redactor.redact([run])
    form = await ctx.form() if ctx.request.method == "POST" else None
    problem, reason = None, first(form or {}, "reason")
    if form is not None:
        check_unreplayed(run, form)
        try:
            new = await changes.replay_edited(
                ctx,
                run,
                lambda: typed(definition, restore_secrets(parse_payload(form), told.payload, run.payload)),
                reason,
            )
            return ctx.render.to(f"/runs/{new}")
        except PayloadInvalid as error:
            problem = str(error)
    return await ctx.render.page(
        "edit.html",
        status=422 if problem else 200,
        run=run,
        fields=build_fields(definition, told.payload, form),
        reason=reason or "",
        last_error=problem,
    )


def check_unreplayed(run: Run, form: Mapping[str, Sequence[str]]) -> None:
    """`RunStateConflict` if the run was replayed since the form was made: by a second click, or by somebody else."""
    if run.replayed_as != first(form, "replayed"):
        raise RunStateConflict(
            f"this run was replayed meanwhile, as run {run.replayed_as}: reload the page to do it again"
        )


async def asked(ctx: RequestContext) -> Response:
    """`/runs/bulk`: say what will be done to how many runs, ask why, and do it."""
    form = await ctx.form() if ctx.request.method == "POST" else _query(ctx)
    verb, text, ids = first(form, "verb") or "", first(form, "q") or "", list(form.get("id", ()))[:MOST_IDS]
    changes.require_action(ctx, verb)
    is_for_all = first(form, "scope") == "all"
    if not is_for_all and not ids:
        raise InvalidOption("no run was selected: select some, or choose all that match")
    # The page that asks says what it is about. The form that it sends has to say it, too.
    everything = ctx.request.method != "POST" or first(form, "everything") is not None
    criteria = await ctx.search.criteria_for_change(text, everything=everything) if is_for_all else None
    if ctx.request.method == "POST":
        operation_id = await changes.start(
            ctx,
            verb,
            criteria=criteria,
            ids=ids,
            reason=first(form, "reason"),
            run_at=parse_due_time(first(form, "at")),
            rate=parse_rate(first(form, "rate")),
        )
        return ctx.render.to(f"/operations/{operation_id}")
    number = len(ids) if criteria is None else await changes.count(ctx, verb, criteria)
    return await ctx.render.page(
        "bulk.html", verb=verb, q=text, ids=ids, is_for_all=is_for_all, number=number, at=first(form, "at") or ""
    )


async def operation(ctx: RequestContext) -> Response:
    """`/operations/{id}`"""
    found = await ctx.data.operation(parse_int(ctx.request.path_params["id"]))
    return await ctx.render.page("operation.html", operation=found, may_stop=found.action in allowed_actions(ctx.user))


async def stopped(ctx: RequestContext) -> Response:
    """`POST /operations/{id}/stop`"""
    found = await ctx.data.operation(parse_int(ctx.request.path_params["id"]))
    changes.require_action(ctx, found.action)
    await ctx.runtime.store.operations.stop(found.id, ctx.user.name)
    await ctx.runtime.audit.record_done("stop", f"{found.action} of {found.target}")
    return ctx.render.to(f"/operations/{found.id}")


def _query(ctx: RequestContext) -> dict[str, list[str]]:
    return {name: ctx.request.query_params.getlist(name) for name in ctx.request.query_params}
