"""What the browser gets of a run: what is hidden there, nobody can copy from it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, cast

import orjson

from actorjobs._codec.redaction import OBJECTS, REDACTED, UNKNOWN, Redactor, is_secret_name
from actorjobs._model.run import Run
from actorjobs._runtime.redaction import RedactorRegistry
from actorjobs._store.search.terms import Term, matches_words, parse_words
from actorjobs.web._auth.permissions import User, require
from actorjobs.web._data import Queries
from actorjobs.web._render.formatting import beginning
from actorjobs.web._state import AppState

SHOWN_IN_TABLES: Final = 1000
"""Characters."""


class UserRedactor:
    """The rules for which parts of a run one user may see."""

    def __init__(self, site: AppState, data: Queries, user: User) -> None:
        self._runtime = site.runtime
        self._masks = site.redactors
        self._data = data
        self._user = user

    async def refresh(self) -> RedactorRegistry:
        """Update the masks with the secret fields that workers report."""
        self._masks.update(await self._data.workers())
        return self._masks

    async def for_run(self, run: Run) -> Redactor:
        """Return the mask that redacts the secrets of a run."""
        mask = (await self.refresh()).for_run(run)
        await asyncio.to_thread(mask.text, run.id)  # its first text makes it find the secrets of the payload
        return mask

    async def redact(
        self, runs: Iterable[Run], *, truncate: bool = False, found_by: Mapping[str, Any] | None = None
    ) -> list[Run]:
        """Redact runs for this user. Only redacted runs may be sent to the browser.

        `truncate` truncates payloads and errors for tables. Runs that match the
        criteria in `found_by` only through a secret are dropped.
        """
        redactors, may_read = await self.refresh(), "payloads" in self._user.permissions
        if not may_read:
            return [without_contents(run) for run in runs]

        def work() -> list[Run]:
            found = [(redactors.for_run(run), run) for run in runs]
            if found_by:
                found = [(mask, run) for mask, run in found if is_visible_match(mask.run(run), run, found_by)]
            return [mask.run(beginning_of(run) if truncate else run) for mask, run in found]

        # Payloads may be large, and the event loop belongs to the application, too.
        return await asyncio.to_thread(work)

    async def reveal(self, run_id: str, reason: str | None) -> Run:
        """Write an audit entry, then return the run with its secrets."""
        require(self._user, "payloads")
        require(self._user, "secrets")
        run = await self._data.run(run_id)
        await self._runtime.audit.record("reveal", f"run {run.id} of {run.job}", reason=reason, tenant=run.tenant)
        return run


def without_contents(run: Run) -> Run:
    """The run for those who may not see what it was given and has returned."""
    errors = tuple(replace(error, message="", stack="", frames=()) for error in run.errors)
    hidden: dict[str, Any] = {"payload": None, "result": None, **OBJECTS}
    return replace(run, **hidden, errors=errors)


def beginning_of(run: Run) -> Run:
    """What a table shows of a run: the beginning of its payload and of its last error."""
    errors = tuple(
        replace(error, message=error.message[:SHOWN_IN_TABLES], stack="", frames=()) for error in run.errors[-1:]
    )
    return replace(run, payload=beginning(run.payload, SHOWN_IN_TABLES), result=None, errors=errors, **OBJECTS)


def restore_secrets(value: Any, shown: Any, original: Any) -> Any:
    """An edited JSON value, with the original wherever it is what was shown: there may be a secret."""
    if value == shown or (isinstance(shown, str) and value == shown.replace("\r\n", "\n")):
        return original
    if objects := _objects(value, shown, original):
        given, before, whole = objects
        real = dict(zip(before, whole, strict=False))  # keys may be hidden, too
        return {
            real.get(key, key): restore_secrets(item, before[key], whole[real[key]]) if key in real else item
            for key, item in given.items()
        }
    lists = _lists(value, shown, original)
    if lists and len(lists[0]) == len(lists[1]):
        return [restore_secrets(*three) for three in zip(*lists, strict=True)]
    return value


def _objects(*values: Any) -> list[Mapping[str, Any]]:
    """The values, if all are JSON objects."""
    return [cast("Mapping[str, Any]", one) for one in values] if all(isinstance(one, dict) for one in values) else []


def _lists(*values: Any) -> list[Sequence[Any]]:
    return [cast("Sequence[Any]", one) for one in values] if all(isinstance(one, list) for one in values) else []


def without_defaults(schema: Any, names: frozenset[str]) -> Any:
    """A JSON Schema without the defaults and examples of secret properties."""
    if parts := _lists(schema):
        return [without_defaults(one, names) for one in parts[0]]
    if not isinstance(schema, Mapping):
        return schema
    given = dict(cast("Mapping[str, Any]", schema))
    if isinstance(given.get("properties"), Mapping):
        given["properties"] = {
            name: {key: value for key, value in one.items() if key not in ("default", "examples")}
            if name in names or is_secret_name(name)
            else one
            for name, one in given["properties"].items()
        }
    return {key: without_defaults(value, names) for key, value in given.items()}


def is_visible_match(told: Run, run: Run, criteria: Mapping[str, Any]) -> bool:
    """Whether a search finds the run by what is told of it, and not by a secret."""
    if not matches_words(told, parse_words(criteria.get("search")), (REDACTED, UNKNOWN)):
        return False
    return all(value_at(told.payload, path) == value_at(run.payload, path) for path in criteria.get("payload", ()))


def find_paths(field: Term, value: Any, path: str = "") -> Iterator[str]:
    """Where a payload has this field with its value, as in `order.customer.id`."""
    items: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, Mapping):
        items = cast("Mapping[str, Any]", value).items()
    elif isinstance(value, list):
        items = enumerate(cast("Sequence[Any]", value))
    for key, item in items:
        if key == field.name and field.value in (item, orjson.dumps(item).decode()):
            yield f"{path}{key}"
        yield from find_paths(field, item, f"{path}{key}.")


def value_at(value: Any, path: str) -> Any:
    """What is at this path of a JSON value."""
    for step in path.split("."):
        if isinstance(value, Mapping):
            value = cast("Mapping[str, Any]", value).get(step)
        elif isinstance(value, list) and step.isdecimal():
            value = next(iter(cast("Sequence[Any]", value)[int(step) :]), None)
        else:
            return None
    return value
