"""Decides whether a text is about one person. It does no I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, cast

import orjson

from actorjobs._codec.redaction import spellings
from actorjobs._jobs.partitions import digest_value
from actorjobs.errors import InvalidOption

SHORTEST_DISTINCT: Final = 8
SHORTEST_TEXT: Final = 4

_AFTER_ESCAPE = r"(?<=\\[nrt])|(?<=%[0-9A-Fa-f]{2})"
_WORD = rf"(?:{_AFTER_ESCAPE}|(?<!\w)(?<!\w[.+'\u2019-]))(?:", r")(?![\w@]|[.+-]\w)"
"""Around a value. `ada@shop.com` is no word of `mary-ada@shop.com`, `d'ada@shop.com` or `ada@shop.com.au`."""
_PART = r"(?<![^\W_])(?<!\w[.+'\u2019])(?:", r")(?![^\W_]|@|[.+]\w)"
"""The same in keys, where - and _ join the parts, too."""


class _Condition:
    """`payload.PATH=VALUE` or `text=VALUE`."""

    def __init__(self, given: object) -> None:
        self.name, _, value = given.partition("=") if isinstance(given, str) else ("", "", "")
        place, *self.path = self.name.split(".")
        self.value = value = value.strip()
        is_field = place == "payload" and bool(self.path) and all(self.path)
        if not (is_field or self.name == "text") or not value or not value.isprintable():
            raise InvalidOption(
                "say whose data it is as payload.FIELD=VALUE or text=VALUE: payload.email=a@example.com"
            )
        if not is_field and len(value) < SHORTEST_TEXT:
            raise InvalidOption(
                f"text= takes at least {SHORTEST_TEXT} characters: use payload.FIELD= for a short value"
            )
        self.is_distinct = (
            not is_field or "@" in value[1:-1] or (len(value) >= SHORTEST_DISTINCT and not value.isdigit())
        )
        """Whether the value alone tells the person. 42 may as well be an amount, or the number of an order."""
        once = {*spellings(value), *spellings(value.lower() if self.is_distinct else value), digest_value(value)}
        forms = once | {json.dumps(one, ensure_ascii=False)[1:-1] for one in once}  # as a part of stored JSON
        self.forms = {one.lower() for one in forms}
        either = "|".join(map(re.escape, sorted(forms)))
        field = "[._]".join(map(re.escape, self.path))
        pattern = f"(?i:{either})" if self.is_distinct else rf"(?:payload\.)?{field}(?:[=:] ?|%3D)'?(?:{either})"
        self.word, self.part = (re.compile(pattern.join(around)) for around in (_WORD, _PART))

    def equals(self, value: object) -> bool:
        text = str(value).strip() if isinstance(value, str | int | float) else ""
        return text.lower() == self.value.lower() if self.is_distinct else text == self.value

    def is_in(self, text: str, *, is_key: bool) -> bool:
        lower = text.lower()
        if not any(form in lower for form in self.forms):  # much faster than what follows
            return False
        if (self.part if is_key else self.word).search(text):
            return True
        value = try_parse_json(text)
        envelopes = _values_at(value, ["payload"])
        return any(self.equals(one) for payload in (value, *envelopes) for one in self.values_in(payload))

    def values_in(self, payload: Any) -> list[Any]:
        """What a payload has in this field. Tasks of Django and Celery may have their arguments in `kwargs`."""
        return [*_values_at(payload, self.path), *_values_at(payload, ["kwargs", *self.path])] if self.path else []


class DataSubject:
    """Somebody who is known by one or more values. Each of them is enough. `InvalidOption` for a wrong condition; it
    does not show the value."""

    def __init__(self, where: Sequence[str]) -> None:
        self._conditions = [_Condition(one) for one in where or [""]]
        self.names = ", ".join(sorted({one.name for one in self._conditions}))
        """The conditions without their values."""

    def is_in(self, text: str, *, is_key: bool = False) -> bool:
        """Whether a text, which may be JSON, names the person."""
        return any(one.is_in(text, is_key=is_key) for one in self._conditions)

    def may_be_in(self, text: str, *, only_distinct: bool = False) -> bool:
        """Whether a text has one of the values, if only as a part of a longer word."""
        lower = text.lower()
        return any(
            form in lower for one in self._conditions if one.is_distinct or not only_distinct for form in one.forms
        )

    def owns(self, payload: Any) -> bool | None:
        """True if the fields of a payload name only this person, False if they name others, None if it has none."""
        named = [[*map(one.equals, one.values_in(payload))] for one in self._conditions]
        return any(all(some) for some in named if some) if any(named) else None


def try_parse_json(text: str | None) -> Any:
    """The value of JSON text. None for any other text."""
    try:
        return orjson.loads(text or "null")
    except ValueError:
        return None


def _values_at(value: Any, path: Sequence[str]) -> Iterator[Any]:
    """The values at this path. It leads through all items of a list."""
    left = [(value, 0)]
    while left:
        one, depth = left.pop()
        if isinstance(one, list):
            left += [(item, depth) for item in one]  # pyright: ignore[reportUnknownVariableType]
        elif depth == len(path):
            yield from () if one is None else (one,)
        elif isinstance(one, dict):
            left.append((cast("dict[str, Any]", one).get(path[depth]), depth + 1))
