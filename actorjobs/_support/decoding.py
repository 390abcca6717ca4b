"""Decode the files and message bodies that users provide."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from actorjobs.errors import ActorJobsError, InvalidOption

MAX_SETTINGS_BYTES: Final = 1024 * 1024


def decode_text(raw: bytes, what: str, error: type[ActorJobsError] = InvalidOption) -> str:
    """Decode UTF-8 with an optional byte order mark, or raise `error` that names `what`."""
    try:
        return raw.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise error(f"Cannot read {what}: it is not valid UTF-8. Save it as UTF-8.") from None


def read_settings_file(path: Path, what: str, *, containing: bytes = b"") -> str:
    """Read a settings file, which may be a pipe. Errors refer to it as `what`.

    Returns:
        The text, with its original line endings, or `""` if the file lacks `containing`.

    Raises:
        InvalidOption: The file is unreadable, too large, or not UTF-8.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_SETTINGS_BYTES + 1)
    except OSError as error:
        raise InvalidOption(f"Cannot read {what}: {error.strerror}.") from None
    if containing not in raw.replace(b"\0", b""):  # UTF-16 pads each letter with a NUL.
        return ""
    if len(raw) > MAX_SETTINGS_BYTES:
        raise InvalidOption(
            f"Expected {what} to be at most {MAX_SETTINGS_BYTES:,} bytes. Check that it is the right file."
        )
    return decode_text(raw, what)
