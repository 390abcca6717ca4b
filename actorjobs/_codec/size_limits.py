"""Size limits for stored data, in UTF-8 bytes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

KIB: Final = 1024

MAX_SIZE: Final = 4096 * KIB
"""The highest `max_size` of a job. Escaped, it fits in MariaDB's 16 MiB packet."""

MIN_ITEM_SIZE: Final = 2
"""The size of the smallest item of a collection in JSON: a digit and a comma."""

MAX_DEPTH: Final = 32
"""The maximum JSON nesting depth. Some parsers and databases fail at about 200 levels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SizeLimits:
    """The maximum size of each value that is stored with a run.

    A job's `max_size` overrides `payload`, `result`, and `checkpoint`.
    """

    payload: int = 256 * KIB
    constructor_args: int = 16 * KIB
    result: int = 256 * KIB
    meta: int = 16 * KIB
    checkpoint: int = 256 * KIB
    error_message: int = 8 * KIB
    error_stack: int = 32 * KIB
    progress_message: int = 1 * KIB


LIMITS: Final = SizeLimits()
