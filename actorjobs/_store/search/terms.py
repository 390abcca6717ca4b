"""Parse and match search terms.

The store matches terms in SQL, and the dashboard matches them again against the
redacted run. Both use the definitions in this module.
"""

from __future__ import annotations

import re
import string
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import orjson

from actorjobs._model.durable import GENERATED_KEY
from actorjobs._model.run import Run
from actorjobs.errors import InvalidOption

MAX_SEARCH_LENGTH: Final = 4_000
MAX_TERMS: Final = 20
_TERM = re.compile(r'(?:([\w.\-]+):)?(?:"((?:[^"\\]|\\.)*)"|(\S+))')
_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}(?:-[0-9a-f]{12})?|[0-9a-f]{12}")
_JSON_LITERAL = re.compile(r"-?[0-9][0-9.eE+\-]*|true|false|null")
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


class Term(NamedTuple):
    """A search term, either `name:value` or a bare value, optionally quoted."""

    name: str
    value: str
    is_quoted: bool
    written: str

    @property
    def text(self) -> str:
        """The literal text to search for."""
        return f"{self.name}:{self.value}" if self.name else self.value

    @property
    def is_field(self) -> bool:
        """Whether the term can also match a payload field at any depth."""
        return bool(self.name) and "." not in self.name

    @property
    def run_id(self) -> str | None:
        """The term as a full run ID, a short ID, a 12-character suffix, or `None`.

        Other substrings of IDs are not matched, because most numbers occur in many IDs.
        """
        candidate = self.value if self.name == "id" else self.text
        return candidate if _ID.fullmatch(candidate) else None


def parse_terms(search: str) -> list[Term]:
    """Split a search into its terms, in order."""
    terms: list[Term] = []
    for match in _TERM.finditer(search):
        name, quoted, bare = match.groups()
        is_quoted = quoted is not None
        value = re.sub(r"\\(.)", r"\1", quoted) if is_quoted else bare
        terms.append(Term(name=name or "", value=value, is_quoted=is_quoted, written=match[0]))
    return terms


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
    by_text = {term.text: term for term in parse_terms(search) if term.text}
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


def field_texts(field: Term) -> Sequence[str]:
    """Return the substrings that match this field in a payload's JSON text.

    They cannot match inside a string value, because quotes are escaped there.
    """
    name = f'"{escape_json(field.name)}":'
    as_text = f'{name}"{escape_json(field.value)}"'
    if _JSON_LITERAL.fullmatch(field.value) is None:
        return (as_text,)
    # A number or other literal is followed by the next field or the end of the object.
    return (as_text, f"{name}{field.value},", f"{name}{field.value}}}")


def matches_terms(run: Run, terms: Sequence[Term], hidden: Sequence[str]) -> bool:
    """Return whether the run matches all terms, ignoring the `hidden` placeholders."""
    payload = _to_searchable_json(run.payload, hidden)
    key = run.idempotency_key
    if key is not None and GENERATED_KEY in key:
        key = ""
    values = [run.job, key, *run.tags]
    if run.errors:
        last_error = run.errors[-1]
        values += [last_error.name, last_error.message]
    texts = [payload, *(_to_searchable_json(value, hidden) for value in values)]
    searched = "\0".join(texts).casefold()

    def matches(term: Term) -> bool:
        if escape_json(term.text).casefold() in searched:
            return True
        if term.run_id is not None and term.run_id in run.id:
            return True
        return term.is_field and any(text in payload for text in field_texts(term))

    return all(matches(term) for term in terms)


def _to_searchable_json(value: Any, hidden: Sequence[str]) -> str:
    text = orjson.dumps(value).decode()
    for placeholder in hidden:
        text = text.replace(escape_json(placeholder), "\0")
    return text
