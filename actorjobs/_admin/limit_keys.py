"""Convert limit keys between their stored and their redacted forms."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import replace

from actorjobs._codec.redaction import REDACTED
from actorjobs._jobs.limits.secret_keys import LimitKeyRedactor, is_redacted_key, redact_key
from actorjobs._model.run import Run
from actorjobs._store.reports import LimitUsage
from actorjobs._store.store import Store
from actorjobs.errors import InvalidOption


async def load_key_redactor(store: Store) -> LimitKeyRedactor:
    """Load the secret limits of this process and of the workers."""
    reported = [worker.metadata.secret_limits for worker in await store.workers.list() if worker.metadata]
    return LimitKeyRedactor([store.limits.partitions.secret_limits, *reported])


async def find_stored_key(store: Store, key: str) -> str:
    """Return the stored form of a key that may be redacted.

    Raises:
        InvalidOption: The key is redacted, and no key in use matches it.
    """
    if not is_redacted_key(key):
        return key
    limits = store.limits
    listed = [usage.key for usage in await limits.usage(limit=sys.maxsize)]
    for stored in (*listed, *await limits.open_breakers()):
        if redact_key(stored) == key:
            return stored
    raise InvalidOption(
        f"No waiting or running run, override, or pause has the key {key}, so its value is unknown. "
        "Use a key from `limits list`, or write the real value after the equals sign."
    )


async def restore_limit_keys(store: Store, runs: Iterable[Run]) -> list[Run]:
    """Return the runs with the stored form of any limit keys that have been redacted."""
    runs = list(runs)
    ids = [run.id for run in runs if any(is_redacted_key(key) or REDACTED in key for key in run.limits)]
    if not ids:
        return runs
    stored = {run.id: run.limits for run in await store.runs.get_existing(ids, omit_large=True)}
    return [replace(run, limits=stored.get(run.id, run.limits)) for run in runs]


def redact_usage(limit: LimitUsage, redact: Callable[[str], str]) -> LimitUsage:
    """Redact the key of a limit, also in its notes."""
    key = redact(limit.key)
    return replace(limit, key=key, notes=tuple(note.replace(limit.key, key) for note in limit.notes))
