"""The rules for runs that lose their worker.

A run that crashes its worker looks the same as a run whose worker was killed. Only time
separates them, because an incident ends, whereas a poison run keeps crashing.
"""

from __future__ import annotations

import orjson

LOSS_DELAYS = (0.0, 2.0, 300.0, 3600.0)
"""The delay, in seconds, after each consecutive charged loss."""
POISON_THRESHOLD = len(LOSS_DELAYS) + 1
CONFIRMED_POISON = POISON_THRESHOLD + 1
"""The losses that mark a waiting run as poison, so that its next claim dead-letters it."""
POISON_CANDIDATE_THRESHOLD = 2
"""The losses that make a run a poison candidate. A partial index contains this value."""
LIFETIME_LOSS_CAP = 20


def is_charged(run_id: str, losses: int, *, started: bool, blocking_run_id: str | None, draining: bool) -> bool:
    """Return whether a worker's death counts against a run with `losses` earlier losses.

    A draining worker was probably killed by its process manager. Recording a start costs
    a write, so the first loss, which has no delay, is charged without that evidence.
    """
    if blocking_run_id is not None:
        return run_id == blocking_run_id
    return not draining and (started or losses == 0)


def delay_after_loss(losses: int) -> float | None:
    """Return the delay after consecutive charged losses, or `None` to dead-letter the run."""
    return LOSS_DELAYS[max(losses - 1, 0)] if losses < POISON_THRESHOLD else None


def is_new_checkpoint(text: str | None, previous: str | None) -> bool:
    """Return whether a checkpoint's JSON text has changed, ignoring the order of keys."""
    return text is not None and orjson.loads(text) != orjson.loads(previous or "{}")


def is_reset_by_progress(losses: int, forgiven: int) -> bool:
    """Return whether new progress resets `losses`, given the number that it reset before.

    The cap does not dead-letter a run by itself, so the delays always come first.
    """
    return losses > 0 and losses + forgiven < LIFETIME_LOSS_CAP
