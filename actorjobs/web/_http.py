"""Parse request bodies and forms, and map errors to HTTP statuses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import parse_qs

from starlette.requests import Request

from actorjobs.errors import (
    ActorJobsError,
    DuplicateRun,
    IdempotencyConflict,
    InvalidOption,
    NoRuntime,
    PolicyDenied,
    RunNotFound,
    RunStateConflict,
    StoreUnavailable,
    UnknownJob,
    UnknownQueue,
    UnknownSchedule,
)

LARGEST_BODY: Final = 2_000_000
MOST_FIELDS: Final = 2000
LONGEST_NUMBER: Final = 16
STATUS: Final[Mapping[type[ActorJobsError], int]] = {
    RunNotFound: 404,
    UnknownJob: 404,
    UnknownQueue: 404,
    UnknownSchedule: 404,
    PolicyDenied: 403,
    RunStateConflict: 409,
    DuplicateRun: 409,
    IdempotencyConflict: 409,
    StoreUnavailable: 503,
    NoRuntime: 503,
}
"""The answers to errors. All others are of the request's making."""


class TooLarge(InvalidOption):
    """The request body exceeds a size limit."""


def http_status(error: ActorJobsError) -> int:
    """Return the HTTP status for an error."""
    if isinstance(error, TooLarge):
        return 413
    return next((status for kind, status in STATUS.items() if isinstance(error, kind)), 422)


def safe_redirect_path(request: Request, given: str | None) -> str | None:
    """Return `given` if it is a path within this dashboard, otherwise `None`."""
    root = request.scope.get("root_path", "")
    is_own = given is not None and given.startswith(f"{root}/") and not given.startswith("//") and "\\" not in given
    return given if is_own else None


async def read_body(request: Request) -> bytes:
    """Read the request body.

    Raises:
        TooLarge: The declared or actual size exceeds `LARGEST_BODY`.
    """
    too_large = TooLarge(f"a request has at most {LARGEST_BODY:,} bytes")
    announced = request.headers.get("content-length", "").lstrip("0")
    if announced.isdecimal() and (len(announced) >= LONGEST_NUMBER or int(announced) > LARGEST_BODY):
        raise too_large
    parts: list[bytes] = []
    size = 0
    async for part in request.stream():
        parts.append(part)
        size += len(part)
        if size > LARGEST_BODY:
            raise too_large
    return b"".join(parts)


async def read_form(request: Request) -> Mapping[str, Sequence[str]]:
    """Parse a URL-encoded form.

    Raises:
        TooLarge: The form is too large or has too many fields.
    """
    text = (await read_body(request)).decode(errors="replace")
    try:
        return parse_qs(text, keep_blank_values=True, max_num_fields=MOST_FIELDS)
    except ValueError:
        raise TooLarge(f"a form has at most {MOST_FIELDS:,} fields") from None


def parse_int(text: str) -> int:
    """Parse a non-negative integer from a form or a URL.

    Raises:
        InvalidOption: The text is not such an integer, or is too long.
    """
    if not (text.isascii() and text.isdigit() and len(text) < LONGEST_NUMBER):
        raise InvalidOption(f"{text[:20]!r} is not a whole number that can be meant here")
    return int(text)


def first(form: Mapping[str, Sequence[str]], name: str) -> str | None:
    """Return the first non-blank value of a field, or `None`."""
    return next((value for value in form.get(name, ()) if value.strip()), None)
