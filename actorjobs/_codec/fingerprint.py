"""Groups errors by their cause: the same exception class from the same place in the application, with a message that
differs in numbers, ids, addresses and quoted words only."""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final

from actorjobs._model.run import ErrorInfo

FRAMES: Final = 3
"""How many of the application's own frames, the last ones, tell one place from another."""
MAX_MESSAGE_LENGTH: Final = 300

_FRAME = re.compile(r'^[^\S\n]*File "([^"\n]+)", line \d+, in (.+)$', re.MULTILINE)
LIBRARY = re.compile(r"[/\\](site-packages|dist-packages|lib[/\\]python3\.\d+)[/\\]|^<")
"""The path of a file that is not the application's."""
_VARIABLE = re.compile(
    r"""(?<!\w)(["'`]).*?\1(?!\w)|\S+@\S+|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|0x[0-9a-f]+|\d[\d.,]*""",
    re.IGNORECASE,
)


def error_group(job: str, error: ErrorInfo) -> str:
    """16 hex digits that all errors of one cause share. Line numbers do not count, so that an edit elsewhere in the
    file does not make a new group."""
    frames = [(path, function) for path, function in _FRAME.findall(error.stack) if not LIBRARY.search(path)]
    places = [f"{path}:{function}" for path, function in frames[-FRAMES:]]
    cause = "\n".join([job, error.name, message_of_group(error.message), *places])
    return blake2b(cause.encode(errors="replace"), digest_size=8).hexdigest()


def message_of_group(message: str) -> str:
    """The first line of the message without what differs from run to run: numbers, ids, addresses, quoted words."""
    return _VARIABLE.sub("#", message.partition("\n")[0][:MAX_MESSAGE_LENGTH])
