"""The language of the filters: `state:dead_lettered queue:mail payload.order.id:1042 since:2h "some text"`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

from actorjobs._admin.filters import has_criteria, parse_time, resolve_filter
from actorjobs._model.run import is_run_id
from actorjobs._store.records import ErrorGroup, RunCounts
from actorjobs._store.search.error_groups import MOST_GROUPS
from actorjobs._store.search.terms import Term, check_length, parse_terms, parse_words
from actorjobs._support.text import closest_match
from actorjobs.errors import InvalidOption
from actorjobs.web._auth.permissions import User, require
from actorjobs.web._data import Queries
from actorjobs.web._render.redaction import UserRedactor, find_paths
from actorjobs.web._state import AppState

FIRST_SEARCH_SECONDS: Final = 0.1
"""The time limit for the first page of a search. Later pages may take longer."""
WORDS: Final = {
    "state": "state",
    "job": "job",
    "queue": "queue",
    "tenant": "tenant",
    "tag": "tag",
    "worker": "worker",
    "error": "error",
    "key": "idempotency_key",
    "since": "since",
    "until": "until",
    "ended": "ended_since",
    "parent": "parent",
    "batch": "batch",
    "replayed": "replayed",
}
AS_PEOPLE_SAY: Final = {"failed": "dead_lettered", "dead": "dead_lettered", "waiting": "queued"}
"""States by other names."""
_TIMES: Final = ("since", "until", "ended")
_PAYLOAD: Final = "payload."
_QUOTES: Final = str.maketrans(dict.fromkeys("\u201c\u201d\u201e", '"'))
"""Phones write these instead of the plain ones."""
_NUMBER_SIGN = re.compile(r"^#(?=\d)")
_GROUP = re.compile(r"[0-9a-f]{16}")


class RunSearch:
    """The searches of one user, restricted so that their results cannot leak secrets."""

    def __init__(self, site: AppState, data: Queries, redactor: UserRedactor, user: User) -> None:
        self._runtime = site.runtime
        self._masks = site.redactors
        self._data = data
        self._redactor = redactor
        self._user = user

    async def criteria(self, text: str) -> dict[str, Any]:
        """Parse a search into criteria within the user's scope.

        Raises:
            InvalidOption: The search is invalid.
            PolicyDenied: The search reads payloads, which the user may not see.
        """
        criteria = await criteria_of(text, self._data.errors)
        if "payload" in criteria or "search" in criteria:
            require(self._user, "payloads")
        await self._check_searchable(criteria.get("payload", ()))
        return self._user.scope.restrict(**criteria)

    async def counts(self, text: str) -> RunCounts:
        """Count the newest matching runs by state, queue, job and tenant.

        Text and payload terms are ignored, since the counts would reveal whether a
        secret matches.
        """
        criteria = await self.criteria(text)
        told = {name: value for name, value in criteria.items() if name not in ("search", "payload")}
        return await self._runtime.runs.counts(**told, search_seconds=FIRST_SEARCH_SECONDS)

    async def criteria_for_change(self, text: str, *, everything: bool) -> dict[str, Any]:
        """Parse a search into the criteria of a bulk operation.

        Raises:
            InvalidOption: The search is empty and `everything` is false, or it has
                free-text terms, whose match count could leak secrets.
        """
        criteria = await self.criteria(text)
        if "search" in criteria:
            criteria = await self._placed(criteria)
        if any(value[:1] in ("{", "[") for value in criteria.get("payload", {}).values()):  # a secret may be in there
            raise InvalidOption("single values choose the runs to change, not objects and lists: payload.order.id:1042")
        if "payload" in criteria:
            criteria["jobs"] = self._masks.visible_jobs  # as in the list of what the search finds
            criteria = self._user.scope.restrict(**criteria)
        # The scope does not count as a criterion: an empty search selects every run in it.
        if not everything and not has_criteria(resolve_filter(None, parse_search(text))):
            raise InvalidOption(
                "the search is empty, so this would be done to every run: search for some, like job:mail, or say that "
                "you mean all of them with everything=true"
            )
        return criteria

    async def _placed(self, criteria: dict[str, Any]) -> dict[str, Any]:
        """Replace each field term with the field's exact payload path.

        The path is taken from the newest redacted runs, since a field of the same
        name elsewhere may be secret.
        """
        fields = parse_words(criteria["search"])
        if any(not field.is_field for field in fields):
            raise InvalidOption("words alone cannot choose the runs to change: name a field, like order_id:1042")
        runs = await self._redactor.redact(await self._runtime.runs.list(**criteria), found_by=criteria)
        payload = dict(criteria.get("payload", {}))
        for field in fields:
            places = {place for run in runs for place in find_paths(field, run.payload)}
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
            (await self._redactor.refresh()).check_searchable(path)


def parse_search(text: str) -> dict[str, Any]:
    """The criteria of `runs.list`. What is no filter is a word for its `search`. `InvalidOption` for what cannot be
    meant."""
    check_length(text)
    if "\0" in text:
        raise InvalidOption("a search has no NUL characters")
    criteria: dict[str, Any] = {}
    payload: dict[str, str] = {}
    words: list[str] = []
    terms = parse_terms(text.translate(_QUOTES))
    named = Counter(term.name for term in terms if _is_filter(term))
    if twice := next((name for name, number in named.items() if number > 1), None):
        hint = ": for several states, write state:dead_lettered,canceled" if twice == "state" else ""
        raise InvalidOption(f"{twice} is there twice{hint}")
    for term in terms:
        if term.name in WORDS:
            criteria[WORDS[term.name]] = _value(term)
        elif _is_filter(term):
            payload[term.name.removeprefix(_PAYLOAD)] = term.value
        elif term.text:
            words.append(_NUMBER_SIGN.sub("", term.written))
    if payload:
        criteria["payload"] = payload
    if words:
        criteria["search"] = " ".join(words)
    return criteria


def _is_filter(term: Term) -> bool:
    return term.name in WORDS or (term.name.startswith(_PAYLOAD) and term.name != _PAYLOAD)


def notes(text: str) -> list[str]:
    """What to say of a search that has found nothing: for each name that is no filter, how it was understood."""
    return [_note(term) for term in parse_terms(text) if term.name and not _is_filter(term)]


def _note(term: Term) -> str:
    if not term.is_field:
        return (
            f"no filter is called {term.name}, so {term.text} was looked for as text. A field within others is written "
            f"payload.{term.text}"
        )
    similar = closest_match(term.name, WORDS)
    hint = f". Did you mean {similar}:{term.value}?" if similar else ""
    return f"no filter is called {term.name}, so it was looked for as a field of payloads{hint}"


def _value(term: Term) -> Any:
    name, value = term.name, term.value
    if name in _TIMES:
        return parse_time(name, value)
    if name == "replayed":
        if value not in ("yes", "no"):
            raise InvalidOption("replayed is yes or no")
        return value == "yes"
    if name == "job" and not term.is_quoted:
        return f"{value.rstrip('*')}*"
    if name == "state":
        return [AS_PEOPLE_SAY.get(part, part) for part in value.split(",") if part]
    return value


async def criteria_of(text: str, errors: Callable[[], Awaitable[Sequence[ErrorGroup]]]) -> dict[str, Any]:
    """The same, with the class of an error replaced by the groups that have it. `errors()` has all groups."""
    criteria = parse_search(text)
    wanted = criteria.get("error")
    if wanted is not None and not _GROUP.fullmatch(wanted):
        groups = await errors()
        if len(groups) >= MOST_GROUPS:
            raise InvalidOption("there are too many kinds of errors to find one by its class: see the page Errors")
        criteria["error"] = [group.id for group in groups if group.error.name == wanted]
    return criteria


def parse_run_id(text: str) -> str | None:
    """The id, if the text is nothing else."""
    word = text.strip().removeprefix("id:")
    return word if is_run_id(word) else None


def get_term(text: str, name: str) -> str | None:
    """What the search has for this name."""
    return next((term.value for term in parse_terms(text) if term.name == name), None)


def with_term(text: str, name: str, value: str | None) -> str:
    """The search with another value for this name; None removes it."""
    terms = [term.written for term in parse_terms(text) if term.name != name]
    return " ".join([*terms, *([] if value is None else [term(name, value)])])


def term(name: str, value: str) -> str:
    """One term, with quotes if it needs them. Without quotes, a job stands for all that begin like it."""
    return f"{name}:{value}" if name != "job" and re.fullmatch(r'[^\s"\\]+', value) else f'{name}:"{_escaped(value)}"'


def _escaped(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"')
