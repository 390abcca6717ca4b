"""Convert between one value of a payload and the text of its input."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, tzinfo
from enum import StrEnum
from functools import cached_property
from statistics import mode
from typing import Any, Final, cast

import orjson
from pydantic import TypeAdapter, ValidationError

from actorjobs._admin.operators.entries import EntryInvalid, Path, Problem, keep_digits, parse_exact
from actorjobs._admin.operators.shapes import ANY, DECIMAL, NAIVE_DATETIME, Shape
from actorjobs._support.text import did_you_mean
from actorjobs.errors import PayloadInvalid
from actorjobs.web._render.formatting import format_json

_FORMATS: Final = {
    "string": "text",
    "password": "text",
    "integer": "integer",
    "number": "number, such as 2.5",
    DECIMAL: "decimal, such as 19.90",
    "date": "date, such as 2026-01-31",
    "date-time": "date and time, such as 2026-01-31 14:30",
    NAIVE_DATETIME: "date and time without a time zone, such as 2026-01-31 14:30",
    "time": "time, such as 14:30",
    "duration": "duration, such as 01:30:00 or P2D",
    "uuid": "UUID",
    "uri": "URL",
    "array": "JSON array",
    "object": "JSON object",
}
_DATES: Final = frozenset({"date", "date-time", NAIVE_DATETIME})
_NUMBER = re.compile(r"[+-]?[\d.]+(e[+-]?\d+)?", re.IGNORECASE)
_LINE_BREAK = re.compile(r"\r\n?|\n")
_INTEGER_TYPE: Final = TypeAdapter(int)
_FLOAT_TYPE: Final = TypeAdapter(float)
_DATETIME_TYPE: Final = TypeAdapter(datetime)


class Control(StrEnum):
    """The kinds of input."""

    TEXT = "text"
    """A string, whose spaces and line breaks are part of the value."""
    SCALAR = "scalar"
    """A number, a date, or another value with a format."""
    CHOICE = "choice"
    JSON = "json"


@dataclass(frozen=True, kw_only=True)
class Input:
    """The input for one value.

    Attributes:
        path: The name of the field, or nothing if the input has the whole payload.
        shown: The redacted value or the default that the input starts with.
        zone: The page's time zone.
    """

    path: Path
    shape: Shape
    shown: Any
    zone: tzinfo
    is_required: bool = False
    is_declared: bool = True
    description: str = ""

    @cached_property
    def control(self) -> Control:
        """The kind of input."""
        kinds = self.shape.kinds
        if self.shape.options:
            return Control.CHOICE
        if len(kinds) == 1 and kinds <= {"string", "password"}:
            return Control.TEXT
        if len(kinds) == 1 and self.shape.types <= {"string", "integer", "number", "null"}:
            return Control.SCALAR
        return Control.JSON

    @property
    def is_instant(self) -> bool:
        """Whether the input takes a date and time in the page's time zone."""
        return self.shape.kinds == frozenset({"date-time"})

    @property
    def format(self) -> str:
        """A description of the text that the input takes."""
        if self.control is Control.CHOICE:
            return ""
        if len(self.shape.kinds) != 1 or ANY in self.shape.kinds:
            return "JSON or plain text" if self._accepts_plain_text else "JSON"
        [kind] = self.shape.kinds
        return _FORMATS.get(kind, kind) + (f" ({self.zone})" if self.is_instant else "")

    @property
    def options(self) -> Sequence[str]:
        """The texts to choose from, including a stored value that is no longer allowed."""
        blank = [""] if self.shape.is_nullable or not self.is_required else []
        options = [*blank, *map(_format_option, self.shape.options)]
        return options if self.text in options else [self.text, *options]

    @cached_property
    def text(self) -> str:
        """The initial text, with line breaks as a browser normalizes them."""
        if self.shown is None and self.is_declared:
            return ""
        if self.control is Control.CHOICE:
            return _format_option(self.shown)
        if self.control is not Control.JSON and isinstance(self.shown, str):
            return normalize_line_breaks(self.shown)
        return format_json(self.shown)

    @property
    def _accepts_plain_text(self) -> bool:
        return not self.shape.types.isdisjoint({"string", ANY})

    @property
    def _line_break(self) -> str:
        """The usual line break of the initial text, which a browser does not preserve."""
        line_breaks: list[str] = _LINE_BREAK.findall(str(self.shown))
        return mode(line_breaks) if line_breaks else "\n"

    def is_blank(self, text: str) -> bool:
        """Return `True` if the text stands for no value."""
        if self.control is Control.TEXT:
            return not text and self.shape.is_nullable
        return not text.strip()

    def parse(self, text: str) -> Any:
        """Return the JSON value of a text. Text that does not fit the type is left for validation to reject.

        Raises:
            EntryInvalid: The text is malformed JSON, or validation would misread it.
        """
        if self.control is Control.TEXT:
            return text.replace("\n", self._line_break)
        value = self._parse_scalar(text.strip()) if self.control is Control.SCALAR else self._parse_json(text)
        return self._interpret(keep_digits(value, self.shape, self.path), self.shape, self.path)

    def _parse_scalar(self, text: str) -> Any:
        # A strict model does not convert strings to numbers.
        with suppress(ValidationError):
            if "integer" in self.shape.types:
                return _INTEGER_TYPE.validate_python(text)
            if "number" in self.shape.types:
                number = _FLOAT_TYPE.validate_python(text)
                if not math.isfinite(number):
                    raise EntryInvalid(Problem(self.path, "Input should be a finite number"))
                return number
        return text

    def _parse_json(self, text: str) -> Any:
        if self._accepts_plain_text and not _resembles_json(text):
            return text
        try:
            return parse_exact(text, what="this field")
        except PayloadInvalid as error:
            raise EntryInvalid(Problem(self.path, str(error))) from None

    def _interpret(self, value: Any, shape: Shape, path: Path) -> Any:
        """Check the keys and read the dates in a value, except those that the input started with."""
        if isinstance(value, dict):
            members = cast("dict[str, Any]", value)
            self._check_keys(members, shape, path)
            return {
                key: self._interpret(item, shape.get_member(members, key), (*path, key))
                for key, item in members.items()
            }
        if isinstance(value, list):
            items = enumerate(shape.pair_items(cast("Sequence[Any]", value)))
            return [self._interpret(item, item_shape, (*path, index)) for index, (item, item_shape) in items]
        if shape.kinds and shape.kinds <= _DATES and value not in self._shown_parts:
            return self._read_date(value, shape, path)
        return value

    def _check_keys(self, members: Mapping[str, Any], shape: Shape, path: Path) -> None:
        """Refuse a key that validation would drop."""
        names = shape.list_field_names(members)
        if names is None:
            return
        for key in members:
            if key not in names and key not in self._shown_parts:
                hint = did_you_mean(key.casefold(), names) or did_you_mean(key, names)
                raise EntryInvalid(Problem((*path, key), f"There is no such field.{hint}"))

    def _read_date(self, value: Any, shape: Shape, path: Path) -> Any:
        text = str(value).strip()
        if _NUMBER.fullmatch(text):  # Pydantic would read it as a Unix time.
            raise EntryInvalid(Problem(path, f"Expected a {_FORMATS[min(shape.kinds)]}, got a number."))
        try:
            typed = _DATETIME_TYPE.validate_python(text)
        except ValidationError:
            return value
        is_date = "date" in shape.kinds and ":" not in text
        if is_date or typed.tzinfo is not None or "date-time" not in shape.kinds:
            return value
        local = typed.replace(tzinfo=self.zone)
        if local.utcoffset() != local.replace(fold=1).utcoffset():
            message = f"A clock change in {self.zone} skips or repeats this time. Add an offset, such as {local:%z}."
            raise EntryInvalid(Problem(path, message))
        return local.isoformat()

    @cached_property
    def _shown_parts(self) -> frozenset[object]:
        return frozenset(_list_parts(self.shown))


def normalize_line_breaks(text: str) -> str:
    """Replace the line breaks that a browser submits, or would change, with line feeds."""
    return _LINE_BREAK.sub("\n", text)


def _format_option(value: Any) -> str:
    return orjson.dumps(value).decode()


def _resembles_json(text: str) -> bool:
    try:
        orjson.loads(text)
    except orjson.JSONDecodeError:
        return text.lstrip().startswith(("{", "[", '"'))
    return True


def _list_parts(value: Any) -> Iterator[object]:
    """Yield the keys and the scalars of a JSON value."""
    if isinstance(value, dict):
        for key, item in cast("dict[str, Any]", value).items():
            yield key
            yield from _list_parts(item)
    elif isinstance(value, list):
        for item in cast("Sequence[Any]", value):
            yield from _list_parts(item)
    else:
        yield value
