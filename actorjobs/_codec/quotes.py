"""Find the values of several payloads in a text, in time that is linear in the text."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeAlias

from actorjobs._codec.json_text import decode

MIN_QUOTE_LENGTH: Final = 4
"""The length from which a value is unlikely to appear in a text by coincidence."""
_MAX_LENGTH: Final = 200
_MAX_WORDS: Final = 8
_WORD = re.compile(r"[^\W_]+")
_TRACEBACK_CODE = re.compile(r'Traceback \(most recent call last\)|File ".*", line \d+.*(?:\n[ |]*    .*)*')

_Phrase: TypeAlias = tuple[str, ...]


class QuoteIndex:
    """The first words of each value in a group of JSON payloads."""

    def __init__(self, payloads: Iterable[str]) -> None:
        self._phrases = {words[:_MAX_WORDS] for payload in payloads for words in _split_values(payload)}
        self._lengths = set(map(len, self._phrases))

    def has_foreign_quote(self, text: str, payload: str) -> bool:
        """Return `True` if the text quotes a value that only the other payloads have."""
        quotes = self._find(_split(_TRACEBACK_CODE.sub("", text)))
        return bool(quotes and quotes.difference(*map(self._find, _split_values(payload))))

    def _find(self, words: _Phrase) -> set[_Phrase]:
        phrases = (words[start : start + length] for length in self._lengths for start in range(len(words)))
        return self._phrases.intersection(phrases)


def _split(text: str) -> _Phrase:
    return tuple(_WORD.findall(text.lower()))


def _split_values(payload: str) -> Iterator[_Phrase]:
    """Yield the words of each value. A short value counts only after its field's name."""
    items: list[tuple[str, Any]] = [("", decode(payload))]
    for name, value in items:
        if type(value) in (dict, list):
            items += value.items() if hasattr(value, "items") else [(name, item) for item in value]
        elif type(value) in (str, int, float) and (words := _split(str(value)[:_MAX_LENGTH])):
            yield words if len(str(value)) >= MIN_QUOTE_LENGTH else (*_split(name), *words)
