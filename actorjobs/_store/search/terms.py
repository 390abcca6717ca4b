"""The words of a search. The stores look for them by SQL, and the dashboard looks again in what it may show of a run:
both go by this file."""

from __future__ import annotations

import re
import string
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import orjson

from actorjobs._jobs.steps.names import DISPATCH
from actorjobs._model.run import Run
from actorjobs.errors import InvalidOption

LONGEST_SEARCH: Final = 4_000
MOST_WORDS: Final = 20
_TERM = re.compile(r'(?:([\w.\-]+):)?(?:"((?:[^"\\]|\\.)*)"|(\S+))')
_ID = re.compile(r"(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-)?[0-9a-f]{12}")
_BARE = re.compile(r"-?[0-9][0-9.eE+\-]*|true|false|null")
_LOWER = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


class Term(NamedTuple):
    """A part of a search: `name:value`, or a value without a name. A value in quotes may have spaces."""

    name: str
    value: str
    is_quoted: bool
    written: str

    @property
    def text(self) -> str:
        """What is looked for as text."""
        return f"{self.name}:{self.value}" if self.name else self.value

    @property
    def is_field(self) -> bool:
        """Whether it may also be a field of a payload, at any depth, with its value."""
        return bool(self.name) and "." not in self.name

    @property
    def run_id(self) -> str | None:
        """The id of a run, or its last twelve characters, which lists show. Parts of ids find nothing: most numbers are
        in many of them."""
        word = self.value if self.name == "id" else self.text
        return word if _ID.fullmatch(word) else None


def parse_terms(search: str) -> list[Term]:
    """The parts of a search, in their order."""
    return [
        Term(match[1] or "", match[3] or re.sub(r"\\(.)", r"\1", match[2] or ""), match[2] is not None, match[0])
        for match in _TERM.finditer(search)
    ]


def check_length(search: str) -> None:
    """`InvalidOption` for a search that is too long."""
    if len(search) > LONGEST_SEARCH:
        raise InvalidOption(f"a search has at most {LONGEST_SEARCH:,} characters")


def parse_words(search: str | None) -> list[Term]:
    """The words, all of which have to be there. `InvalidOption` for too many, or too long a search."""
    check_length(search or "")
    words = [*{term.text: term for term in parse_terms(search or "") if term.text}.values()]
    if len(words) > MOST_WORDS:
        raise InvalidOption(f'a search has at most {MOST_WORDS} words: write those that belong together "in quotes"')
    return words


def spellings(text: str) -> Sequence[str]:
    """The text as it may be written, with A to Z in lower case: that is what all databases can do with a column."""
    return [*dict.fromkeys(one.translate(_LOWER) for one in (text, text.lower(), text.upper(), text.title()))]


def in_json(text: str) -> str:
    """The text as it is within a string of JSON."""
    return orjson.dumps(text).decode()[1:-1]


def field_texts(field: Term) -> Sequence[str]:
    """What to search for in the JSON text of payloads to find this field. (A quote in a string follows a backslash.)"""
    name = f'"{in_json(field.name)}":'
    as_text = f'{name}"{in_json(field.value)}"'
    if _BARE.fullmatch(field.value) is None:
        return (as_text,)
    return (as_text, f"{name}{field.value},", f"{name}{field.value}}}")  # it ends with the next field or the object


def matches_words(run: Run, words: Sequence[Term], hidden: Sequence[str]) -> bool:
    """Whether all words are in what is known of the run. The texts in `hidden` stand for what is not."""
    payload = _json(run.payload, hidden)
    errors = [text for error in run.errors[-1:] for text in (error.name, error.message)]
    key = "" if DISPATCH in (run.idempotency_key or "") else run.idempotency_key
    texts = "\0".join([payload, *(_json(one, hidden) for one in (run.job, key, *run.tags, *errors))])
    texts = texts.casefold()
    return all(
        in_json(word.text).casefold() in texts
        or (word.run_id is not None and run.id.endswith(word.run_id))
        or (word.is_field and any(text in payload for text in field_texts(word)))
        for word in words
    )


def _json(value: Any, hidden: Sequence[str]) -> str:
    text = orjson.dumps(value).decode()
    for one in hidden:
        text = text.replace(in_json(one), "\0")
    return text
