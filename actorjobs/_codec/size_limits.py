"""Size limits of stored data, in bytes of UTF-8."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

KIB: Final = 1024

MAX_DEPTH: Final = 32
"""How deep JSON may be nested. Some parsers and databases fail at about 200 levels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SizeLimits:
    """The limits of one run: of JSON text, of the message and traceback of an error, and of a progress message."""

    payload: int = 256 * KIB
    constructor_args: int = 16 * KIB
    result: int = 256 * KIB
    meta: int = 16 * KIB
    checkpoint: int = 256 * KIB
    error_message: int = 8 * KIB
    error_stack: int = 32 * KIB
    progress_message: int = 1 * KIB


LIMITS: Final = SizeLimits()
