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
from actorjobs._admin.runs import MOST_PER_PAGE, filtered
from actorjobs._codec.redaction import OBJECTS, Mask
from actorjobs._jobs.steps.names import awaited_messages
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Attempt, ErrorInfo, HistoryEntry, Run, RunState, accepted_at, is_run_id
from actorjobs._store.records import RunCounts, RunPage
from actorjobs._store.search.terms import words_of
from actorjobs.errors import InvalidOption, PayloadInvalid, RunStateConflict
from actorjobs.web import _actions as changes
from actorjobs.web._actions import time_in, verbs_for
from actorjobs.web._http import first, whole
from actorjobs.web._pages.forms import fields_of, payload_in, typed
from actorjobs.web._pages.run_table import pairs, rows_of
from actorjobs.web._render.formatting import localized, plural
from actorjobs.web._render.redaction import restored
from actorjobs.web._render.timeline import timeline
from actorjobs.web._request import Visit
from actorjobs.web._search import FIRST_SEARCH_SECONDS, notes, parse_search, run_id_in, term_in, with_term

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


async def listed(visit: Visit) -> Response:
    """`/runs`"""
    text, problem = visit.query("q"), None
    if (run_id := run_id_in(text)) is not None:
        return visit.render.to(f"/runs/{run_id}")
    runs: list[Run] = []
    cursor = visit.query("cursor") or None
    after: str | None = None
    counts: RunCounts | None = None
    try:
        (runs, after), counts = await asyncio.gather(
            found(visit, text, PER_PAGE, cursor, in_short=True), _counts(visit, text)
        )
    except InvalidOption as error:
        problem = str(error)
    words = [] if problem else words_of(parse_search(text).get("search"))
    is_all = cursor is after is None
    if counts is None and is_all and runs and not term_in(text, "state"):
        counts = _counted(runs)
    return await visit.render.page(
        "runs.html",
        status=422 if problem else 200,
        title=_title([word.text for word in words], len(runs) if is_all else None),
        rows=await rows_of(visit, runs, is_shown=True),
        q=text,
        words=[word.value for word in words],
        counts=counts,
        state=term_in(text, "state"),
        states=[(state, with_term(text, "state", state)) for state in STATES],
        every=with_term(text, "state", None),
        filters=_filters(text, counts),
        verbs=verbs_for(visit.user),
        can_change_all=all(word.is_field for word in words),
        notes=[] if runs or problem else notes(text),
        cursor=cursor,
        after=after,
        problem=problem,
        # The id of a damaged row tells no time.
        searched_to=accepted_at(after) if after and is_run_id(after) and len(runs) < PER_PAGE else None,
    )


def _title(words: Sequence[str], number: int | None) -> str:
    if not words:
        return "Runs"
    named = " and ".join([", ".join(words[:-1]), words[-1]]) if len(words) > 1 else words[0]
    return f"{'Runs' if number is None else plural(number, 'run') if number else 'No run'} with {named}"


async def _counts(visit: Visit, text: str) -> RunCounts | None:
    """How many runs match, in any state. None for a search in payloads: that number would tell what is secret."""
    all_states = with_term(text, "state", None)
    if not {"search", "payload"}.isdisjoint(parse_search(all_states)):
        return None
    return await visit.site.shared.fresh(
        f"counts {visit.user.scope} {all_states}", partial(visit.search.counts, all_states)
    )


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
    return RunCounts(states=states, queues=queues, jobs=jobs, tenants=tenants, is_whole=True)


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
            chosen=term_in(text, name),
            without=with_term(text, name, None),
            values=[
                (value, number if counts is not None and counts.is_whole else None, with_term(text, name, value))
                for value, number in [*values.items()][:MOST_VALUES]
            ],
        )
        for name, values in known.items()
        if values
    ]


async def found(
    visit: Visit, text: str, limit: int, cursor: str | None, *, in_short: bool = False
) -> tuple[list[Run], str | None]:
    """A page of a search as this user may see it, and the next cursor."""
    criteria = await visit.search.criteria(text)
    told = {name: value for name, value in criteria.items() if name in ("search", "payload")}
    seconds = FIRST_SEARCH_SECONDS if cursor is None else None

    async def load(number: int, after: str | None) -> RunPage:
        number = min(max(number, PER_PAGE), MOST_PER_PAGE)  # so that one more query does not tell of a secret, either
        return await visit.runtime.runs.list(**criteria, limit=number, cursor=after, search_seconds=seconds)

    async def keep(runs: Sequence[Run]) -> Sequence[Run]:
        return await visit.redactor.shown(runs, in_short=in_short, found_by=told)

    if told:
        page = await filtered(load, keep, limit, cursor)
        return [*page.runs], page.cursor
    page = await visit.runtime.runs.list(**criteria, limit=limit, cursor=cursor, search_seconds=seconds)
    return await visit.redactor.shown(page, in_short=in_short), page.cursor


async def shown(visit: Visit) -> Response:
    """`/runs/{id}`"""
    run = await visit.data.run(visit.request.path_params["id"])
    runs, scope = visit.runtime.runs, visit.user.scope
    attempts, steps, history, explained, children = await asyncio.gather(
        runs.attempts(run.id),
        runs.steps(run.id),
        runs.history(run.id),
        runs.explain(run.id, only=None if scope.is_whole else scope.has),
        runs.list(**scope.narrowed(parent=run.id, since=run.inserted_at), limit=MOST_CHILDREN),
    )
    now, mask, may_read = await visit.data.now(), await visit.redactor.mask(run), "payloads" in visit.user.may
    [told] = await visit.redactor.shown([run])
    attempts = [replace(one, error=error) for one, error in zip(attempts, _errors(attempts, told), strict=True)]
    # Some reasons name commands, and the last error has a place of its own.
    reasons = [mask.text(one) for one in explained.reasons if may_read and not one.startswith(("`", LAST_ERROR))]
    return await visit.render.page(
        "run.html",
        run=told,
        pairs=pairs(told.payload, (await visit.data.names()).shows(run.job)) if may_read else [],
        attempts=attempts,
        error=told.errors[-1] if told.errors and run.state is not RunState.SUCCEEDED else None,
        messages=awaited_messages(steps) if run.state not in TERMINAL and "dispatch" in visit.user.may else [],
        history=[(entry, _details(entry, mask) if may_read else "") for entry in history],
        verdict=explained.verdict,
        over_at=_over_at(told),
        reasons=[localized(reason, now, visit.render.zone) for reason in reasons],
        timeline=timeline(told, attempts, steps, children.runs, history, now, visit.render.clock),
        children=await rows_of(visit, children),
        has_more_children=len(children) == MOST_CHILDREN,
        worked=sum(((one.ended_at or now) - one.started_at for one in attempts if one.started_at), timedelta()),
        contents={name: value for name in SHOWN if (value := getattr(told, name)) not in (None, {})},
        is_known=visit.runtime.find(run.job) is not None,
        verbs=verbs_for(visit.user, run.state),
        can_reveal=may_read and "secrets" in visit.user.may and _contents(told) != _contents(run),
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


def _details(entry: HistoryEntry, mask: Mask) -> str:
    return mask.text(
        "; ".join(f"{key}: {str(value)[:MOST_DETAILS]}" for key, value in entry.detail.items() if value is not None)
    )


async def changed(visit: Visit) -> Response:
    """`POST /runs/{id}/{verb}`"""
    verb = visit.request.path_params["verb"]
    changes.need_verb(visit, verb)
    run, form = await visit.data.run(visit.request.path_params["id"]), await visit.form()
    if verb == "replay":
        check_unreplayed(run, form)
    new = await changes.change_one(visit, verb, run, reason=first(form, "reason"), at=first(form, "at"))
    return visit.render.to("/runs" if verb == "delete" else f"/runs/{new if verb == 'replay' else run.id}")


async def revealed(visit: Visit) -> Response:
    """`POST /runs/{id}/reveal`"""
    run = await visit.redactor.revealed(visit.request.path_params["id"], first(await visit.form(), "reason"))
    return await visit.render.page("secrets.html", run=run, contents=_contents(run))


def _contents(run: Run) -> dict[str, object]:
    """All parts of a run that may have secrets."""
    parts = {name: getattr(run, name) for name in ("payload", "result", *OBJECTS)}
    parts["errors"] = [error.message for error in run.errors]
    return {name: value for name, value in parts.items() if value not in (None, {}, [])}


async def answered(visit: Visit) -> Response:
    """`POST /runs/{id}/messages`: what the run waits for, as JSON or as plain text."""
    form = await visit.form()
    text = first(form, "value") or ""
    try:
        value = orjson.loads(text or "null")
    except orjson.JSONDecodeError:
        value = text
    run = await changes.send(visit, first(form, "name") or "", value)
    return visit.render.to(f"/runs/{run.id}")


async def replayed(visit: Visit) -> Response:
    """`/runs/{id}/edit`: replay with another payload."""
    changes.need_editing(visit)
    run = await visit.data.run(visit.request.path_params["id"])
    definition = visit.runtime.definition(run.job)
    [told] = await visit.redactor.shown([run])
    form = await visit.form() if visit.request.method == "POST" else None
    problem, reason = None, first(form or {}, "reason")
    if form is not None:
        check_unreplayed(run, form)
        try:
            new = await changes.replay_edited(
                visit, run, lambda: typed(definition, restored(payload_in(form), told.payload, run.payload)), reason
            )
            return visit.render.to(f"/runs/{new}")
        except PayloadInvalid as error:
            problem = str(error)
    return await visit.render.page(
        "edit.html",
        status=422 if problem else 200,
        run=run,
        fields=fields_of(definition, told.payload, form),
        reason=reason or "",
        problem=problem,
    )


def check_unreplayed(run: Run, form: Mapping[str, Sequence[str]]) -> None:
    """`RunStateConflict` if the run was replayed since the form was made: by a second click, or by somebody else."""
    if run.replayed_as != first(form, "replayed"):
        raise RunStateConflict(
            f"this run was replayed meanwhile, as run {run.replayed_as}: reload the page to do it again"
        )


async def asked(visit: Visit) -> Response:
    """`/act`: say what will be done to how many runs, ask why, and do it."""
    form = await visit.form() if visit.request.method == "POST" else _query(visit)
    verb, text, ids = first(form, "verb") or "", first(form, "q") or "", list(form.get("id", ()))[:MOST_IDS]
    changes.need_verb(visit, verb)
    is_for_all = first(form, "scope") == "all"
    if not is_for_all and not ids:
        raise InvalidOption("no run was selected: select some, or choose all that match")
    # The page that asks says what it is about. The form that it sends has to say it, too.
    everything = visit.request.method != "POST" or first(form, "everything") is not None
    criteria = await visit.search.criteria_for_change(text, everything=everything) if is_for_all else None
    if visit.request.method == "POST":
        operation_id = await changes.start(
            visit,
            verb,
            criteria=criteria,
            ids=ids,
            reason=first(form, "reason"),
            run_at=time_in(first(form, "at")),
            rate=parse_rate(first(form, "rate")),
        )
        return visit.render.to(f"/operations/{operation_id}")
    number = len(ids) if criteria is None else await changes.count(visit, verb, criteria)
    return await visit.render.page(
        "act.html", verb=verb, q=text, ids=ids, is_for_all=is_for_all, number=number, at=first(form, "at") or ""
    )


async def operation(visit: Visit) -> Response:
    """`/operations/{id}`"""
    found = await visit.data.operation(whole(visit.request.path_params["id"]))
    return await visit.render.page("operation.html", operation=found, may_stop=found.act in verbs_for(visit.user))


async def stopped(visit: Visit) -> Response:
    """`POST /operations/{id}/stop`"""
    found = await visit.data.operation(whole(visit.request.path_params["id"]))
    changes.need_verb(visit, found.act)
    await visit.runtime.store.operations.stop(found.id, visit.user.name)
    await visit.runtime.audit.done("stop", f"{found.act} of {found.target}")
    return visit.render.to(f"/operations/{found.id}")


def _query(visit: Visit) -> dict[str, list[str]]:
    return {name: visit.request.query_params.getlist(name) for name in visit.request.query_params}
