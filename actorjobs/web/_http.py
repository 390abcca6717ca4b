"""Parse request bodies and forms, and map errors to HTTP statuses and messages."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import parse_qs, unquote_to_bytes

from starlette.requests import Request

from actorjobs._jobs.tenant import current_tenant
from actorjobs._support.decoding import decode_text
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
from actorjobs.web._auth.scope import UserDenied

MAX_BODY_BYTES: Final = 2_000_000
MAX_FORM_FIELDS: Final = 2000
MAX_DIGITS: Final = 15


class TooLarge(InvalidOption):
    """The request body exceeds a size limit."""


ERROR_STATUSES: Final[Mapping[type[ActorJobsError], int]] = {
    RunNotFound: 404,
    UnknownJob: 404,
    UnknownQueue: 404,
    UnknownSchedule: 404,
    PolicyDenied: 403,
    RunStateConflict: 409,
    DuplicateRun: 409,
    IdempotencyConflict: 409,
    TooLarge: 413,
    StoreUnavailable: 503,
    NoRuntime: 503,
}
"""The HTTP status per error class. Any other error is a client error (422)."""
ERROR_TITLES: Final = {
    403: "Permission denied",
    404: "Not found",
    409: "Conflict",
    413: "Request too large",
    503: "Service unavailable",
}


def http_status(error: ActorJobsError) -> int:
    """Return the HTTP status for an error."""
    return next((status for error_class, status in ERROR_STATUSES.items() if isinstance(error, error_class)), 422)


def describe_error(error: ActorJobsError) -> str:
    """Return the error's message, with the remedy if the policy has confined the request to its tenant."""
    if isinstance(error, PolicyDenied) and not isinstance(error, UserDenied) and current_tenant() is not None:
        return f"{error} To manage all tenants, mount the dashboard outside the tenant middleware."
    return str(error)


def error_title(path: str, error: ActorJobsError) -> str:
    """Return the title of the error page of a route."""
    # Other routes raise RunNotFound for batches, error groups and operations.
    if isinstance(error, RunNotFound) and path.startswith("/runs/"):
        return "Run not found"
    return ERROR_TITLES.get(http_status(error), "Invalid request")


def safe_redirect_path(request: Request, path: str | None) -> str | None:
    """Return `path` if it is within this dashboard, otherwise `None`."""
    root = request.scope.get("root_path", "")
    is_local = path is not None and path.startswith(f"{root}/") and not path.startswith("//") and "\\" not in path
    return path if is_local else None


async def read_body(request: Request, limit: int = MAX_BODY_BYTES) -> bytes:
    """Read the request body.

    Raises:
        TooLarge: The declared or actual size exceeds `limit` bytes.
    """
    too_large = TooLarge(f"The request body must not exceed {limit:,} bytes.")
    declared = request.headers.get("content-length", "").lstrip("0")
    if declared.isdecimal() and (len(declared) > MAX_DIGITS or int(declared) > limit):
        raise too_large
    chunks: list[bytes] = []
    size = 0
    async for chunk in request.stream():
        chunks.append(chunk)
        size += len(chunk)
        if size > limit:
            raise too_large
    return b"".join(chunks)


async def read_form(request: Request) -> Mapping[str, Sequence[str]]:
    """Parse a URL-encoded form.

    Returns:
        The values of each field, by name.

    Raises:
        InvalidOption: The form is not UTF-8.
        TooLarge: The form is too large or has too many fields.
    """
    text = decode_text(await read_body(request), "the form")
    decode_text(unquote_to_bytes(text), "the form")  # `parse_qs` would replace the escapes of another encoding.
    try:
        return parse_qs(text, keep_blank_values=True, max_num_fields=MAX_FORM_FIELDS)
    except ValueError:
        raise TooLarge(f"A form must not have more than {MAX_FORM_FIELDS:,} fields.") from None


def parse_int(text: str) -> int:
    """Parse a non-negative integer from a form or a URL.

    Raises:
        InvalidOption: The text is not such an integer, or is too long.
    """
    if not (text.isascii() and text.isdigit()):
        raise InvalidOption(f"Expected a non-negative integer, such as 5, got {text[:20]!r}.")
    if len(text) > MAX_DIGITS:
        raise InvalidOption(f"Expected a non-negative integer of at most {MAX_DIGITS} digits, got {text[:20]!r}.")
    return int(text)


def parse_seconds(text: str) -> float:
    """Parse a non-negative number of seconds from a form.

    Raises:
        InvalidOption: The text is not such a number.
    """
    if not re.fullmatch(r"[0-9]+(\.[0-9]+)?", text):
        raise InvalidOption(f"Expected a number of seconds, such as 60 or 0.5, got {text[:20]!r}.")
    return float(text)


def form_value(form: Mapping[str, Sequence[str]], name: str) -> str | None:
    """Return the first non-blank value of a field, or `None`."""
    return next((value for value in form.get(name, ()) if value.strip()), None)
