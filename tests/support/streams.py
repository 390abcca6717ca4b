"""The reader's side of the stream protocol."""

from __future__ import annotations

from collections.abc import Sequence

import actorjobs as aj


def apply_resets(entries: Sequence[aj.types.StreamEntry]) -> list[aj.types.StreamEntry]:
    """Return the entries that a reader of the whole stream ends up showing."""
    assert [entry.id for entry in entries] == list(range(1, len(entries) + 1))
    shown: list[aj.types.StreamEntry] = []
    for entry in entries:
        shown = (
            [other for other in shown if other.step != entry.step or other.id <= entry.keep_through]
            if entry.is_reset
            else [*shown, entry]
        )
    return shown
