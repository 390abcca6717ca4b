"""Match stored text against a data subject's identifiers, without I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, cast

import orjson

from actorjobs._codec.redaction import spellings
from actorjobs._jobs.limits.partition_key import digest_value
from actorjobs._support.text import has_control_characters
from actorjobs.errors import InvalidOption

MIN_DISTINCT_LENGTH: Final = 8
MIN_TEXT_LENGTH: Final = 4

_AFTER_ESCAPE = r"(?<=\\[nrt])|(?<=%[0-9A-Fa-f]{2})"
_WORD_BOUNDARIES = rf"(?:{_AFTER_ESCAPE}|(?<!\w)(?<!\w[.+'\u2019-]))(?:", r")(?![\w@]|[.+-]\w)"
"""The patterns that surround a value so that it matches only as a whole word.

For example, `ada@shop.com` does not match in `mary-ada@shop.com`, `d'ada@shop.com` or
`ada@shop.com.au`.
"""
_KEY_BOUNDARIES = r"(?<![^\W_])(?<!\w[.+'\u2019])(?:", r")(?![^\W_]|@|[.+]\w)"
"""The word boundaries for keys, in which `-` and `_` also separate words."""


class _Condition:
    """A condition of the form `payload.PATH=VALUE` or `text=VALUE`."""

    def __init__(self, condition: object) -> None:
        text = condition if isinstance(condition, str) else ""
        self.name, _, value = text.partition("=")
        root, *self.path = self.name.split(".")
        value = value.strip()
        self.value = value
        is_field = root == "payload" and bool(self.path) and all(self.path)
        has_valid_name = is_field or self.name == "text"
        if not has_valid_name or not value or has_control_characters(value):
            raise InvalidOption(
                "Identify the data subject as payload.FIELD=VALUE or text=VALUE, such as payload.email=a@example.com."
            )
        if not is_field and len(value) < MIN_TEXT_LENGTH:
            raise InvalidOption(
                f"text= requires at least {MIN_TEXT_LENGTH} characters. Use payload.FIELD= for a shorter value."
            )
        is_address = "@" in value[1:-1]
        is_long_text = len(value) >= MIN_DISTINCT_LENGTH and not value.isdigit()
        self.is_distinct = not is_field or is_address or is_long_text
        """Whether the value identifies the subject even outside its field.

        A value such as 42 does not, because it could be an amount or an order number.
        """
        plain_forms = {*spellings(value), digest_value(value)}
        if self.is_distinct:
            plain_forms.update(spellings(value.lower()))
        # Also match each form as it is escaped in stored JSON.
        forms = plain_forms | {json.dumps(form, ensure_ascii=False)[1:-1] for form in plain_forms}
        self.forms = {form.lower() for form in forms}
        alternatives = "|".join(map(re.escape, sorted(forms)))
        if self.is_distinct:
            pattern = f"(?i:{alternatives})"
        else:
            field = "[._]".join(map(re.escape, self.path))
            pattern = rf"(?:payload\.)?{field}(?:[=:] ?|%3D)'?(?:{alternatives})"
        self.word_pattern = re.compile(pattern.join(_WORD_BOUNDARIES))
        self.key_pattern = re.compile(pattern.join(_KEY_BOUNDARIES))

    def equals(self, value: object) -> bool:
        text = str(value).strip() if isinstance(value, str | int | float) else ""
        if self.is_distinct:
            return text.lower() == self.value.lower()
        return text == self.value

    def is_in(self, text: str, *, is_key: bool) -> bool:
        lower = text.lower()
        # A substring test is much faster than the regex and the JSON parsing below.
        if not any(form in lower for form in self.forms):
            return False
        pattern = self.key_pattern if is_key else self.word_pattern
        if pattern.search(text):
            return True
        document = try_parse_json(text)
        # The text may be a payload, or envelopes that contain payloads.
        for payload in (document, *_values_at(document, ["payload"])):
            if any(self.equals(candidate) for candidate in self.values_in(payload)):
                return True
        return False

    def values_in(self, payload: Any) -> list[Any]:
        """Return the payload's values for this field.

        Django and Celery tasks may keep their arguments under `kwargs`.
        """
        if not self.path:
            return []
        return [*_values_at(payload, self.path), *_values_at(payload, ["kwargs", *self.path])]


class DataSubject:
    """A person identified by conditions, of which at least one must match.

    An invalid condition raises `InvalidOption`, whose message never includes the value.
    """

    def __init__(self, where: Sequence[str]) -> None:
        self._conditions = [_Condition(condition) for condition in where or [""]]
        self.names = ", ".join(sorted({condition.name for condition in self._conditions}))
        """The condition names, which omit the values and so are safe to record."""

    def appears_in(self, text: str, *, is_key: bool = False) -> bool:
        """Return whether the text, which may be JSON, identifies the subject."""
        return any(condition.is_in(text, is_key=is_key) for condition in self._conditions)

    def may_appear_in(self, text: str, *, only_distinct: bool = False) -> bool:
        """Return whether the text contains any of the values, even as a substring."""
        lower = text.lower()
        for condition in self._conditions:
            if only_distinct and not condition.is_distinct:
                continue
            if any(form in lower for form in condition.forms):
                return True
        return False

    def owns(self, payload: Any) -> bool | None:
        """Return whether the payload's fields identify only this subject.

        The result is `None` if the payload has none of the conditions' fields.
        """
        has_field = False
        for condition in self._conditions:
            values = condition.values_in(payload)
            if not values:
                continue
            if all(condition.equals(value) for value in values):
                return True
            has_field = True
        return False if has_field else None


def try_parse_json(text: str | None) -> Any:
    """Parse JSON, or return `None` if the text is not valid JSON."""
    try:
        return orjson.loads(text or "null")
    except ValueError:
        return None


def _values_at(value: Any, path: Sequence[str]) -> Iterator[Any]:
    """Yield the non-null values at the path, descending into every list item."""
    stack = [(value, 0)]
    while stack:
        node, depth = stack.pop()
        if isinstance(node, list):
            stack += [(item, depth) for item in node]  # pyright: ignore[reportUnknownVariableType]
        elif depth == len(path):
            if node is not None:
                yield node
        elif isinstance(node, dict):
            stack.append((cast("dict[str, Any]", node).get(path[depth]), depth + 1))
