"""Redact runs on the server, so that secrets never reach the browser."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Any, Final, cast

import orjson

from actorjobs._admin.diagnostics.explain import Explanation
from actorjobs._admin.operators.redaction import (
    MAX_SHOWN_RECORDS,
    JournalView,
    RedactorRegistry,
    RunParts,
)
from actorjobs._admin.operators.summaries import value_at
from actorjobs._codec.redaction import OTHER_JSON_FIELDS, REDACTED, UNKNOWN, Redactor
from actorjobs._codec.secret_names import is_secret_field
from actorjobs._model.durable import StepRecord
from actorjobs._model.run import ErrorInfo, Run, RunState
from actorjobs._model.streams import StreamEntry, join_fields, join_text, without_retracted
from actorjobs._runtime.runtime import get_admin
from actorjobs._store.reports import ScheduleInfo
from actorjobs._store.search.terms import Term, matches_terms, parse_search_terms
from actorjobs.web._auth.permissions import User, get_scope, require
from actorjobs.web._data import AppState, Queries

MAX_PREVIEW_LENGTH: Final = 1000
"""The maximum length of a payload or error message in a table."""
MAX_STREAM_LENGTH: Final = 20_000
"""The number of characters to show from the end of each step's stream values."""


class UserRedactor:
    """The rules for which parts of a run one user may see."""

    def __init__(self, state: AppState, data: Queries, user: User) -> None:
        self._runtime = state.runtime
        self._redactors = state.redactors
        self._data = data
        self._user = user

    async def refresh(self) -> RedactorRegistry:
        """Update the redactors with the secret fields that workers report."""
        self._redactors.update(await self._data.workers())
        return self._redactors

    async def load(self, run: Run) -> tuple[RunParts, Redactor]:
        """Load all parts of a run, and the redactor for their secrets."""
        parts = await get_admin(self._runtime).reports.load_parts(run)
        redactor = await asyncio.to_thread((await self.refresh()).for_run, parts)
        # The first call scans the payload for secrets, so make it off the event loop.
        await asyncio.to_thread(redactor.text, run.id)
        return parts, redactor

    async def redact_one(self, run: Run, *, is_own: bool = False) -> Run:
        """Redact a run for this user. The result of a run that `is_own` needs no permission."""
        _, redactor = await self.load(run)
        redacted = await asyncio.to_thread(redactor.run, run)
        if "payloads" in self._user.permissions:
            return redacted
        return replace(_strip_contents(redactor.labels(run)), result=redacted.result if is_own else None)

    async def redact(
        self, runs: Iterable[Run], *, truncate: bool = False, matched_by: Mapping[str, Any] | None = None
    ) -> list[Run]:
        """Redact runs for this user. Only redacted runs may be sent to the browser.

        `truncate` truncates payloads and errors for tables. A run is dropped if only
        its secret values match the search criteria in `matched_by`.
        """
        redactors = await self.refresh()
        can_read = "payloads" in self._user.permissions
        shows_output = can_read and (bool(matched_by) or not truncate)
        listed = await get_admin(self._runtime).reports.load_listed_parts(list(runs), shows_output=shows_output)

        def redact_all() -> list[Run]:
            pairs = [(redactors.for_run(parts), parts.run) for parts in listed]
            if not can_read:
                return [_strip_contents(redactor.labels(run)) for redactor, run in pairs]
            if matched_by:
                pairs = [
                    (redactor, run) for redactor, run in pairs if is_visible_match(redactor.run(run), run, matched_by)
                ]
            return [redactor.run(_truncate_run(run, redactor) if truncate else run) for redactor, run in pairs]

        # Payloads can be large, and the event loop is shared with the host application.
        return await asyncio.to_thread(redact_all)

    async def explain(self, run: Run, redactor: Redactor, *, brief: bool = False) -> Explanation:
        """Explain a run to this user. The reasons require the `payloads` permission."""
        scope = get_scope(self._user)
        only = None if scope.is_unrestricted else scope.contains
        explanation = await get_admin(self._runtime).reports.explain(run, redactor, only=only, brief=brief)
        if "payloads" in self._user.permissions:
            return explanation
        return replace(explanation, run=_strip_contents(redactor.labels(run)), reasons=())

    async def redact_schedules(self, schedules: Iterable[ScheduleInfo]) -> list[ScheduleInfo]:
        """Redact the payloads of schedules for this user."""
        if "payloads" not in self._user.permissions:
            return [replace(schedule, payload=None) for schedule in schedules]
        redactors = await self.refresh()
        return await asyncio.to_thread(lambda: [redactors.redact_schedule(schedule) for schedule in schedules])

    async def redact_journal(self, parts: RunParts, limit: int) -> JournalView:
        """Select and redact up to `limit` journal entries and `limit` messages for this user."""
        if not parts.steps and not parts.messages:
            return JournalView()
        registry = await self.refresh()
        view = await asyncio.to_thread(registry.redact_journal, parts, limit)
        if "payloads" in self._user.permissions:
            return view
        return view._replace(
            steps=[_strip_step(step) for step in view.steps],
            messages=[replace(message, value=None, reason=None) for message in view.messages],
        )

    async def reveal(self, run_id: str, reason: str | None) -> Run:
        """Write an audit entry, then return the run with its secrets."""
        require(self._user, "payloads")
        require(self._user, "secrets")
        run = await self._data.run(run_id)
        await get_admin(self._runtime).audit_writer.record_start(
            "reveal", f"run {run.id} of {run.job}", reason=reason, tenant=run.tenant
        )
        return run


def redact_stream(redactor: Redactor, entries: Sequence[StreamEntry]) -> dict[str | None, str]:
    """Return the text to show for each of the latest steps, without retracted values."""
    # Concatenate before redacting, because a secret can be split across tokens.
    by_step = join_text(without_retracted(entries))
    texts: dict[str | None, str] = {}
    for name, values in list(by_step.items())[-MAX_SHOWN_RECORDS:]:
        step = name and redactor.label(name)
        if any(redactor.text(text) != text for text in join_fields(values).values()):
            texts[step] = f"{REDACTED} (The values contain a secret.)"
            continue
        redacted = map(redactor.content, values)
        text = "\n".join(
            redactor.text(item) if isinstance(item, str) else orjson.dumps(item).decode() for item in redacted
        )
        texts[step] = text if len(text) <= MAX_STREAM_LENGTH else f"…{text[-MAX_STREAM_LENGTH:]}"
    return texts


def _strip_error(error: ErrorInfo) -> ErrorInfo:
    return replace(error, message="", stack="", frames=())


def _strip_step(step: StepRecord) -> StepRecord:
    error = None if step.error is None else _strip_error(step.error)
    return replace(step, result=None, checkpoint=None, error=error)


def _strip_contents(run: Run) -> Run:
    """Remove the data that requires the `payloads` permission."""
    errors = tuple(map(_strip_error, run.errors))
    hidden: dict[str, Any] = dict.fromkeys(("payload", "unset_fields", "result", "result_details"))
    hidden |= OTHER_JSON_FIELDS
    return replace(run, **hidden, errors=errors, reason=None if run.state is RunState.CANCELED else run.reason)


def _truncate_run(run: Run, redactor: Redactor) -> Run:
    """Keep only the start of the payload and of the last error, for display in a table."""
    remaining = MAX_PREVIEW_LENGTH

    def has_room(_: object) -> bool:
        return remaining > 0

    def truncate(value: Any) -> Any:
        nonlocal remaining
        remaining -= 1
        if isinstance(value, str):
            remaining -= len(value)
            return redactor.truncate(value, MAX_PREVIEW_LENGTH)
        if isinstance(value, Mapping):
            fields = cast("Mapping[str, Any]", value)
            return {name: truncate(fields[name]) for name in takewhile(has_room, fields)}
        if isinstance(value, list):
            return [truncate(item) for item in takewhile(has_room, cast("Sequence[Any]", value))]
        return value

    payload = truncate(run.payload)
    errors = tuple(replace(error, message=truncate(error.message), stack="", frames=()) for error in run.errors[-1:])
    return replace(run, payload=payload, result=None, errors=errors, **OTHER_JSON_FIELDS)


def strip_secret_defaults(schema: Any, secret_fields: frozenset[str], name: str = "") -> Any:
    """Remove the defaults and examples that are or contain secrets from the JSON Schema of the field `name`.

    A redacted default would not do, because a form would submit it.
    """
    if isinstance(schema, list):
        return [strip_secret_defaults(item, secret_fields, name) for item in cast("Sequence[Any]", schema)]
    if not isinstance(schema, Mapping):
        return schema
    keywords = cast("Mapping[str, Any]", schema)
    is_secret = is_secret_field(name, keywords.get("default"), secret_fields)
    stripped: dict[str, Any] = {}
    for keyword, value in keywords.items():
        if keyword == "properties" and isinstance(value, Mapping):
            properties = cast("Mapping[str, Any]", value).items()
            stripped[keyword] = {key: strip_secret_defaults(item, secret_fields, key) for key, item in properties}
        elif keyword not in ("default", "examples"):
            stripped[keyword] = strip_secret_defaults(value, secret_fields, name)
        elif not is_secret and Redactor(secret_fields).content(value) == value:
            stripped[keyword] = value
    return stripped


def is_visible_match(redacted: Run, run: Run, criteria: Mapping[str, Any]) -> bool:
    """Return whether a run matches a search through its visible data, not a secret."""
    if not matches_terms(redacted, parse_search_terms(criteria.get("search")), (REDACTED, UNKNOWN)):
        return False
    return all(value_at(redacted.payload, path) == value_at(run.payload, path) for path in criteria.get("payload", ()))


def find_paths(field: Term, value: Any, path: str = "") -> Iterator[str]:
    """Yield the payload paths that match a field term, such as `order.customer.id`."""
    items: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, Mapping):
        items = cast("Mapping[str, Any]", value).items()
    elif isinstance(value, list):
        items = enumerate(cast("Sequence[Any]", value))
    for key, item in items:
        if key == field.name and field.value in (item, orjson.dumps(item).decode()):
            yield f"{path}{key}"
        yield from find_paths(field, item, f"{path}{key}.")
