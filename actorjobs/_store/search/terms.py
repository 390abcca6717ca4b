"""Parse and match search terms.

The store matches terms in SQL, and the dashboard matches them again against the
redacted run. Both use the definitions in this module.
"""

from __future__ import annotations

import re
import string
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

import orjson

from actorjobs._model.durable import GENERATED_KEY
from actorjobs._model.run import ErrorInfo, Run
from actorjobs.errors import InvalidOption

MAX_SEARCH_LENGTH: Final = 4_000
MAX_TERMS: Final = 20
_NAME = r"[\w.\-]+"
_QUOTED = r'"(?P<quoted>(?:[^"\\]|\\.)*)"'
_LOOSELY_QUOTED = r'["\u201c\u201d\u201e](?P<loosely_quoted>.*?)["\u201c\u201d](?!\S)'
"""A value with typographic quotes, which phone keyboards substitute, or with a final backslash."""
_TERM = re.compile(rf"(?:(?P<name>{_NAME}):)?(?:{_QUOTED}|{_LOOSELY_QUOTED}|(?P<bare>\S+))", re.DOTALL)
_STRICT_TERM = re.compile(rf"(?:(?P<name>{_NAME}):)?(?:{_QUOTED}|(?P<bare>\S+))", re.DOTALL)
_LABEL = re.compile(rf"({_NAME}):")
_ESCAPE = re.compile(r'\\([\\"])')
_ERROR_LINE = re.compile(r"(?P<path>(?:[\w<>]+\.)*(?P<name>\w+))(?::(?: (?P<message>.*))?)?", re.DOTALL)
_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}(?:-[0-9a-f]{12})?|[0-9a-f]{12}")
_JSON_LITERAL = re.compile(r"-?[0-9][0-9.eE+\-]*|true|false|null")
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


class StrictSearch(str):
    """The search of a bulk operation, which must not select runs by guessing what was meant.

    A field's case matters, as two IDs may differ only in case. A space after a colon
    separates two words, and typographic quotes are ordinary text.
    """

    __slots__ = ()


class ErrorLine(NamedTuple):
    """An error as tracebacks print it, such as `shop.errors.Declined: no funds`."""

    path: str
    name: str
    message: str


class Term(NamedTuple):
    """A search term, either `name:value` or a bare value, optionally quoted.

    Attributes:
        following: The text of the next term, which is the value of a label.
        is_strict: Whether the term is part of a `StrictSearch`.
    """

    name: str
    value: str
    is_quoted: bool
    written: str
    following: str = ""
    is_strict: bool = False

    @property
    def text(self) -> str:
        """The literal text to search for."""
        return f"{self.name}:{self.value}" if self.name else self.value

    @property
    def is_field(self) -> bool:
        """Whether the term can also match a payload field at any depth."""
        return bool(self.name) and "." not in self.name

    @property
    def label(self) -> str:
        """The name if the term ends at its colon, as in `order_id: 1042`, or else ""."""
        match = _LABEL.fullmatch(self.written)
        return match[1] if match else ""

    @property
    def error_line(self) -> ErrorLine | None:
        """The term as the start of an error line, or `None` if it has no such form."""
        match = _ERROR_LINE.fullmatch(self.text)
        if match is None or match["name"] == self.text:
            return None
        return ErrorLine(match["path"], match["name"], match["message"] or "")

    @property
    def run_id(self) -> str | None:
        """The term as a full run ID, a short ID, a 12-character suffix, or `None`.

        Other substrings of IDs are not matched, because most numbers occur in many IDs.
        """
        candidate = self.value if self.name == "id" else self.text
        return candidate if _ID.fullmatch(candidate) else None


def parse_terms(search: str) -> list[Term]:
    """Split a search into its terms, in order."""
    is_strict = isinstance(search, StrictSearch)
    pattern = _STRICT_TERM if is_strict else _TERM
    terms = [_build_term(match, is_strict=is_strict) for match in pattern.finditer(search)]
    for index, (term, following) in enumerate(pairwise(terms)):
        if term.label and not is_strict:
            terms[index] = term._replace(following=following.text)
    return terms


def _build_term(match: re.Match[str], *, is_strict: bool) -> Term:
    is_quoted = match.lastgroup != "bare"
    value = match[match.lastgroup or 0]
    if is_quoted:
        value = _ESCAPE.sub(r"\1", value)
    return Term(name=match["name"] or "", value=value, is_quoted=is_quoted, written=match[0], is_strict=is_strict)


def check_length(search: str) -> None:
    """Raise `InvalidOption` if the search is too long."""
    if len(search) > MAX_SEARCH_LENGTH:
        raise InvalidOption(f"A search can have at most {MAX_SEARCH_LENGTH:,} characters, got {len(search):,}.")


def parse_search_terms(search: str | None) -> list[Term]:
    """Return the distinct, non-empty terms of a search, all of which must match.

    Raises:
        InvalidOption: The search is too long or has too many terms.
    """
    search = search or ""
    check_length(search)
    by_text = {(term.text, term.following): term for term in parse_terms(search) if term.text}
    terms = list(by_text.values())
    if len(terms) > MAX_TERMS:
        raise InvalidOption(f'A search can have at most {MAX_TERMS} terms, got {len(terms)}. Put phrases "in quotes".')
    return terms


def spellings(text: str) -> Sequence[str]:
    """Return the text's case variants, with ASCII letters in lowercase.

    ASCII is the only case folding that all supported databases can apply to a column.
    """
    variants = (text, text.lower(), text.upper(), text.title())
    return list(dict.fromkeys(variant.translate(_LOWER) for variant in variants))


def escape_json(text: str) -> str:
    """Escape the text as it would appear inside a JSON string."""
    return orjson.dumps(text).decode()[1:-1]


def field_texts(term: Term) -> Sequence[str]:
    """Return the substrings that match a term as a field in a payload's JSON text.

    They cannot match inside a string value, because quotes are escaped there.
    """
    if not term.is_field and not term.following:
        return ()
    name = f'"{escape_json(term.name or term.label)}":'
    value = term.following or term.value
    as_text = f'{name}"{escape_json(value)}"'
    if _JSON_LITERAL.fullmatch(value) is None:
        return (as_text,)
    # A number or other literal is followed by the next field or the end of the object.
    return (as_text, f"{name}{value},", f"{name}{value}}}")


def matches_terms(run: Run, terms: Sequence[Term], hidden: Sequence[str]) -> bool:
    """Return whether the run matches all terms, ignoring the `hidden` placeholders."""
    payload = _to_searchable_json(run.payload, hidden).casefold()
    key = run.idempotency_key
    if key is not None and GENERATED_KEY in key:
        key = ""
    values = [run.job, key, *run.tags]
    last_error = run.errors[-1] if run.errors else None
    if last_error is not None:
        values += [last_error.name, last_error.message]
    texts = [payload, *(_to_searchable_json(value, hidden) for value in values)]
    searched = "\0".join(texts).casefold()

    def matches(term: Term) -> bool:
        if escape_json(term.text).casefold() in searched:
            return True
        if term.run_id is not None and term.run_id in run.id:
            return True
        if last_error is not None and term.error_line and _matches_error_line(last_error, term.error_line, hidden):
            return True
        return any(text.casefold() in payload for text in field_texts(term))

    return all(matches(term) for term in terms)


def _matches_error_line(error: ErrorInfo, line: ErrorLine, hidden: Sequence[str]) -> bool:
    return (
        line.name.casefold() == error.name.casefold()
        and line.path.casefold() in f"{error.name} {error.stack}".casefold()
        and escape_json(line.message).casefold() in _to_searchable_json(error.message, hidden).casefold()
    )


def _to_searchable_json(value: Any, hidden: Sequence[str]) -> str:
    text = orjson.dumps(value).decode()
    for placeholder in hidden:
        text = text.replace(escape_json(placeholder), "\0")
    return text
