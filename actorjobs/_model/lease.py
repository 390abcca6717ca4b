"""The rules of a lease, for its holder and for the workers that observe it.

One invariant links them: a holder has surrendered before an observer declares it dead,
unless its process has exited. The holder counts from when its last heartbeat was sent,
and an observer from when it first saw that heartbeat, so silence never exceeds age. Each
uses its own monotonic clock, because wall clocks can be adjusted.
"""

from __future__ import annotations

import math
from enum import Enum, IntEnum, auto

from actorjobs._support.lease import LeaseTiming

SESSION_TRUST_SECONDS = 60.0
"""The limit on trusting a database session, which a proxy may keep open for a dead host."""


class Phase(IntEnum):
    """The state of a lease, as seen by its holder. A renewal returns it to `CLAIMING`."""

    CLAIMING = auto()
    HOLDING = auto()
    """Handlers continue, but no run is claimed."""
    CANCELING = auto()
    SURRENDERED = auto()
    """Handlers that ignore their cancellation are abandoned."""


class LockState(Enum):
    """The state of a worker's lock file."""

    HELD = auto()
    RELEASED = auto()
    UNKNOWN = auto()
    """The file is missing or on another host, or its owner has surrendered."""


class Verdict(Enum):
    """An observer's conclusion about another worker."""

    ALIVE = auto()
    EXITED = auto()
    EXPIRED = auto()


def phase(age: float, timing: LeaseTiming, *, has_resumed: bool = False) -> Phase:
    """Return the phase of a lease whose last heartbeat was sent `age` seconds ago.

    A process that `has_resumed` from a pause gets one heartbeat before it cancels
    anything, because its observers may have been paused too, as in system sleep.
    """
    if age < timing.claim_within:
        return Phase.CLAIMING
    if age < timing.cancel_after or has_resumed:
        return Phase.HOLDING
    return Phase.CANCELING if age < timing.abandon_after else Phase.SURRENDERED


def verdict(lock: LockState, *, silence: float, lease: float, session_age: float = math.inf) -> Verdict:
    """Return the verdict on a worker that has sent no heartbeat for `silence` seconds.

    Silence alone does not prove death, because no Python thread runs while C code holds
    the GIL. A held lock file or an open database session therefore overrides it.
    `session_age` is the age of the last heartbeat in seconds, if its session is open.
    """
    if lock is LockState.RELEASED:
        return Verdict.EXITED
    if lock is LockState.HELD or silence < lease or session_age < SESSION_TRUST_SECONDS:
        return Verdict.ALIVE
    return Verdict.EXPIRED
