"""Record an error on a span, within limits that are much smaller than the store's.

A backend rejects a whole batch above its limit. Our 200 spans must fit New Relic's 1 MB,
and the SDK's 512 must fit gRPC's 4 MiB. A span therefore has 5 kB, and its error 3.5 kB.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from opentelemetry.trace import Span, StatusCode

from actorjobs import _codec as codec
from actorjobs._codec.error_info import is_application_file
from actorjobs._model.run import ErrorInfo
from actorjobs.telemetry import _conventions as names

MAX_STACK_BYTES: Final = 2048
"""Tempo 3 keeps only this much of an attribute."""
MAX_MESSAGE_BYTES: Final = 1024
MAX_STATUS_BYTES: Final = 256
_MAX_ENTRY_BYTES: Final = 400

_FRAME: Final = re.compile(r'^([ |]++)File "([^"\n]*+)", line \d++, in .*+\n(?:\1  .*+\n)*+', re.MULTILINE)
"""A pattern for a frame and its source lines, which are indented further in a group."""
_HEADING: Final = "Traceback (most recent call last):\n"
_GAP: Final = "  ...\n"


class _Entry(NamedTuple):
    """A frame of a traceback, or the text between two frames, which has no `path`."""

    text: str
    path: str | None = None


def record(span: Span, error: ErrorInfo, *, is_failure: bool, package: str | None = None) -> None:
    """Add an error to the span. The caller must have redacted it.

    `package` is the handler's top-level package, whose frames count as the application's
    even if it is installed like a library.
    """
    event = {
        names.EXCEPTION_TYPE: _find_qualified_name(error),
        names.EXCEPTION_MESSAGE: codec.clip(error.message, MAX_MESSAGE_BYTES),
        names.EXCEPTION_STACKTRACE: _shorten_stack(error, package),
    }
    span.add_event(names.EXCEPTION, {name: text for name, text in event.items() if text})
    if is_failure:
        span.set_attribute(names.ERROR_TYPE, error.name)
        span.set_status(StatusCode.ERROR, codec.clip(f"{error.name}: {error.message}", MAX_STATUS_BYTES))


def _find_qualified_name(error: ErrorInfo) -> str:
    """Return the class's name with its module, which only the traceback records."""
    pattern = rf"^(?:  \| )*+((?:[\w.]{{1,200}}\.)?{re.escape(error.name)})(?::|$)"
    # A message can quote another error, so prefer the line on which this error's message starts.
    start = re.escape(error.message.partition("\n")[0][:100])
    matches: list[str] = re.findall(f"{pattern} ?{start}", error.stack, re.MULTILINE)
    matches = matches or re.findall(pattern, error.stack, re.MULTILINE)
    return matches[-1] if matches else error.name


def _shorten_stack(error: ErrorInfo, package: str | None) -> str:
    """Omit the least useful entries of the traceback until it fits, and keep their order."""
    if len(error.stack.encode()) <= MAX_STACK_BYTES:
        return error.stack
    entries = [*_restore_frames(error), *_split_stack(error.stack)]
    texts = [_shorten_entry(entry.text) for entry in entries]
    kept: set[int] = set()
    available = MAX_STACK_BYTES
    for index in _rank_entries(entries, package):
        size = len(texts[index].encode()) + len(_GAP)
        if size <= available:
            kept.add(index)
            available -= size
    parts: list[str] = []
    for is_kept, indexes in groupby(range(len(entries)), kept.__contains__):
        parts += [texts[index] for index in indexes] if is_kept else [_GAP]
    return "".join(parts)


def _restore_frames(error: ErrorInfo) -> Iterator[_Entry]:
    """Yield the application frames that were lost with the start of a very long traceback."""
    for frame in error.frames:
        location = f"line {frame.line}, in {frame.function}\n"
        if location not in error.stack:
            yield _Entry(f'  File "{frame.file}", {location}', frame.file)


def _split_stack(stack: str) -> Iterator[_Entry]:
    end = 0
    for frame in _FRAME.finditer(stack):
        if frame.start() > end:
            yield _Entry(stack[end : frame.start()])
        yield _Entry(frame[0], frame[2])
        end = frame.end()
    yield _Entry(stack[end:])


def _shorten_entry(text: str) -> str:
    """Cut out the middle of a long entry, because its end may introduce the next traceback."""
    raw = text.encode()
    if len(raw) <= _MAX_ENTRY_BYTES:
        return text
    half = _MAX_ENTRY_BYTES // 2
    return (raw[:half] + b" ... " + raw[-half:]).decode(errors="ignore")


def _rank_entries(entries: Sequence[_Entry], package: str | None) -> list[int]:
    """Return the indexes of the entries, from the most useful to the least useful."""
    indexes = range(len(entries))
    texts = [index for index in indexes if entries[index].path is None]
    # The tracebacks of causes come before the last heading that is not in a group.
    start = max((index for index in texts if f"\n{entries[index].text}".endswith(f"\n{_HEADING}")), default=0)
    own = [index for index in indexes if _is_own_frame(entries[index], package)]
    raised = _order_from_both_ends([index for index in own if index >= start])
    causes = [index for index in reversed(own) if index < start]
    # Recursion and the members of a group repeat frames.
    distinct: dict[str, int] = {}
    for index in (*raised, *causes):
        distinct.setdefault(entries[index].text, index)
    ranked = (indexes[-1], start, *distinct.values(), *reversed(texts), *raised, *causes, *reversed(indexes))
    return list(dict.fromkeys(ranked))


def _order_from_both_ends(indexes: Sequence[int]) -> list[int]:
    """Start with the handler and the failing line, and end with the calls between them."""
    positions = sorted(range(len(indexes)), key=lambda position: min(position, len(indexes) - 1 - position))
    return [indexes[position] for position in positions]


def _is_own_frame(entry: _Entry, package: str | None) -> bool:
    if entry.path is None:
        return False
    installed_path = entry.path.replace("\\", "/").rpartition("-packages/")[2]
    return is_application_file(entry.path) or installed_path.partition("/")[0].removesuffix(".py") == package
