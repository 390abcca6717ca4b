"""Decides what may be shown of a run's contents in the dashboard and its API, by commands, in logs and in traces.

Secret are the fields that a job marks (`SecretStr` and the like, `Field(repr=False)`), and those whose names say so,
such as `password`. Their values are hidden wherever else they appear."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, cast
from urllib.parse import quote, quote_plus

from actorjobs._codec.error_info import clip
from actorjobs._codec.url_credentials import CREDENTIAL_NAMES, redact_urls
from actorjobs._codec.url_credentials import REDACTED as REDACTED
from actorjobs._model.run import Attempt, ErrorInfo, HistoryEntry, Run

UNKNOWN: Final = "hidden: nothing here knows what is secret in it. Start a worker that knows the job, or use --app"
MAX_TEXT_LENGTH: Final = 200_000
SHORTEST_SECRET: Final = 4
"""Shorter values are redacted in their fields, and in error text only as whole tokens."""
MOST_SECRETS: Final = 200
"""If a run has more, the texts of its errors are hidden as a whole: looking for each would take too long."""
OBJECTS: Final[Mapping[str, Any]] = {"constructor_args": {}, "meta": {}, "checkpoint": None, "progress": None}
"""Further contents of a run, with what is shown in their place if they are hidden."""
_TELLING = re.compile(
    r"passw|passphrase|pwd|secret|token(?!s_)|(api|access|client|private)_?key|authorization|bearer|cookie|credential"
    r"|(^|_)otp(_|$)",
    re.IGNORECASE,
)
_ASSIGNED = re.compile(
    rf"""((?<!\w)(?=\w*?(?:{CREDENTIAL_NAMES}))\w++["']?+\s*+(?:[=:]=?+|!=)\s*+)"""
    r"""(?:[bfru]?"[^"\n]*+"|[bfru]?'[^'\n]*+'|[^\s&;,]++)""",
    re.IGNORECASE,
)
"""A secret in a text, such as `password=...` in an address or in a line of code. Nothing is read twice (`++`): texts
may be long."""
_TOKEN_START: Final = r"(?:(?<!\w)(?<!\d\.)|(?<=\\[nrt])|(?<=%[0-9A-F]{2}))"
"""A token may follow an escaped separator, but is never part of a word or a decimal number."""
_TOKEN_END: Final = r"(?!\w|(?<=\d)\.\d)"
_STACK_FRAME: Final = r'^[ |]++(?:File "[^"\n]*+", line \d++, in .*+(?:\n[ |]*?    .*+)*+|\+-- \d++ of \d++$)'
"""The lines of a traceback that contain no values. Redacting a line number would reveal the secret that equals it."""


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def spellings(value: str) -> Iterator[str]:
    """The value, also as Python, JSON and addresses quote it."""
    raw = value.encode(errors="replace")
    yield from (value, quote(raw), quote(raw, safe=""), quote_plus(raw), repr(raw)[2:-1])
    yield from (repr(value)[1:-1], repr(value + '"')[1:-2])  # beside a ", repr() escapes a '
    yield from (json.dumps(value, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))


def is_secret_name(name: str) -> bool:
    """Whether the name of a field says that it is secret."""
    return _TELLING.search(name) is not None


class Redactor:
    """Hides the secrets of one run."""

    def __init__(self, names: frozenset[str] | None, *contents: Any) -> None:
        """`names` has the marked fields, or "" if the whole payload or result is marked. None if nobody knows them:
        then all contents are hidden. The secret values are looked for in `contents`, which are JSON values."""
        self._names = names
        self._contents = contents

        self._marked = names or frozenset[str]()

    @cached_property
    def _all_values(self) -> frozenset[str]:
        is_marked = "" in self._marked
        return frozenset(value for one in self._contents for value in self._secrets(one, is_marked=is_marked))

    @cached_property
    def _values(self) -> frozenset[str]:
        return frozenset(value for value in self._all_values if len(value) >= SHORTEST_SECRET)

    @cached_property
    def _short_values(self) -> frozenset[str]:
        return frozenset(value for value in self._all_values - self._values if value.strip())

    @cached_property
    def _short_tokens(self) -> re.Pattern[str]:
        tokens = sorted({token for value in self._short_values for token in spellings(value)}, key=len, reverse=True)
        choices = "|".join(map(re.escape, tokens))
        return re.compile(f"(?P<frame>{_STACK_FRAME})|{_TOKEN_START}(?:{choices}){_TOKEN_END}", re.MULTILINE)

    @cached_property
    def _longest_first(self) -> Sequence[str]:
        """The secrets, also as Python, JSON and addresses quote them. One may be a part of another."""
        texts = {one for value in self._values for one in spellings(value)}
        # `clip` may already have redacted part of a secret that is a URL, or is in one. The rest must still match.
        remainders = {redact_urls(prefix + text).removeprefix(prefix) for text in texts for prefix in ("", "?token=")}
        return sorted(texts | remainders, key=len, reverse=True)

    def _secrets(self, value: Any, *, is_marked: bool = False, is_telling_name: bool = False) -> Iterator[str]:
        if isinstance(value, Mapping):
            for key, item in cast("Mapping[str, Any]", value).items():
                yield from self._secrets(
                    item,
                    is_marked=is_marked or key in self._marked,
                    is_telling_name=is_telling_name or is_secret_name(key),
                )
        elif isinstance(value, list):
            for item in value:  # pyright: ignore[reportUnknownVariableType]
                yield from self._secrets(item, is_marked=is_marked, is_telling_name=is_telling_name)
        elif (is_marked and _is_number(value)) or ((is_marked or is_telling_name) and isinstance(value, str)):
            yield str(value)

    def content(self, value: Any) -> Any:
        """A JSON value without its secrets."""
        if value in (None, {}):
            return value
        if self._names is None:
            return UNKNOWN
        return REDACTED if "" in self._names else self._masked(value)

    def _masked(self, value: Any) -> Any:
        if isinstance(value, Mapping):
            masked = dict[str, Any]()
            for key, item in cast("Mapping[str, Any]", value).items():
                is_hidden = item is not None and (key in self._marked or is_secret_name(key))
                masked[self._key(key, len(masked))] = REDACTED if is_hidden else self._masked(item)
            return masked
        if isinstance(value, list | tuple):
            return [self._masked(item) for item in cast("list[Any]", value)]
        if (isinstance(value, str) or _is_number(value)) and str(value) in self._values:
            return REDACTED
        if not isinstance(value, str):
            return value
        text = clip(value, MAX_TEXT_LENGTH)  # hides passwords in addresses, too
        return _ASSIGNED.sub(rf"\1{REDACTED}", text) if len(self._values) > MOST_SECRETS else self._redact_content(text)

    def _key(self, key: str, position: int) -> str:
        """A secret may be a key, too. Its position keeps it apart from others."""
        has_secret = key in self._values or (len(self._values) <= MOST_SECRETS and self._without_values(key) != key)
        return f"{REDACTED} {position + 1}" if has_secret and key not in self._marked else key

    def text(self, text: str) -> str:
        """A text, such as the message of an error, without the secrets."""
        return self._redact_short_values(self._redact_content(text))

    def _redact_content(self, text: str) -> str:
        return _ASSIGNED.sub(rf"\1{REDACTED}", redact_urls(self._without_values(text)))

    def _redact_short_values(self, text: str) -> str:
        if not text or not self._short_values:
            return text
        if len(self._short_values) > MOST_SECRETS:
            return REDACTED
        return self._short_tokens.sub(lambda match: match["frame"] or REDACTED, text)

    def _without_values(self, text: str) -> str:
        if text and len(self._values) > MOST_SECRETS:
            return REDACTED
        for value in self._longest_first:
            text = text.replace(value, REDACTED)
        return text

    def error(self, error: ErrorInfo) -> ErrorInfo:
        """An error without the secrets."""
        return self._redact_error(error, self._redact_content)

    def recorded_error(self, error: ErrorInfo) -> ErrorInfo:
        """An error as it is written to the record, the log and the trace. Its traceback keeps lines of code such as
        `token = load()`."""
        return self._redact_error(error, self._without_values)

    def _redact_error(self, error: ErrorInfo, redact: Callable[[str], str]) -> ErrorInfo:
        error = _changed(error, redact)
        # Source code is left alone, because a short token in it matches a secret only by coincidence.
        message = self._redact_short_values(error.message)
        return replace(error, message=message, stack=self._redact_short_values(error.stack))

    def run(self, run: Run) -> Run:
        """A run without the secrets."""
        is_known = self._names is not None
        more = {name: self.content(getattr(run, name)) if is_known else hidden for name, hidden in OBJECTS.items()}
        errors = tuple(map(self.error, run.errors))
        return replace(run, payload=self.content(run.payload), result=self.content(run.result), errors=errors, **more)

    def attempt(self, attempt: Attempt) -> Attempt:
        """An attempt without the secrets."""
        return attempt if attempt.error is None else replace(attempt, error=self.error(attempt.error))

    def entry(self, entry: HistoryEntry) -> HistoryEntry:
        """An entry of the history without the secrets."""
        return replace(entry, detail=self._masked(entry.detail))


def _changed(error: ErrorInfo, change: Callable[[str], str]) -> ErrorInfo:
    """The error with this change of its texts."""
    frames = tuple(replace(frame, code=tuple(map(change, frame.code))) for frame in error.frames)
    return replace(error, message=change(error.message), stack=change(error.stack), frames=frames)
