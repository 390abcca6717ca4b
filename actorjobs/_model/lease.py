"""The rules of a lease, for its holder and for the workers that observe it.

One invariant links them: a holder has surrendered before an observer declares it dead,
unless its process has exited. The holder counts from when its last heartbeat was sent,
and an observer from when it first saw that heartbeat, so silence never exceeds age. Each
uses its own monotonic clock, because wall clocks can be adjusted.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, IntEnum, auto

DEFAULT_LEASE = 15.0
MIN_LEASE = 3.0
"""The shortest lease, which leaves a heartbeat one second to complete."""
MAX_LEASE = 300.0
SESSION_TRUST_SECONDS = 60.0
"""The limit on trusting a database session, which a proxy may keep open for a dead host."""


@dataclass(frozen=True, slots=True)
class LeaseTiming:
    """The intervals and deadlines of a lease, in seconds.

    Deadlines count from the last successful heartbeat and are fixed fractions of the
    lease, so a running worker stops its handlers before another worker may take over.
    Intervals shrink with a short lease but do not grow with a long one, because leader
    election and notifications also rely on heartbeats.
    """

    seconds: float = DEFAULT_LEASE

    @property
    def claim_within(self) -> float:
        return self.seconds * 8 / 15

    @property
    def cancel_after(self) -> float:
        return self.seconds * 10 / 15

    @property
    def abandon_after(self) -> float:
        return self.seconds * 14 / 15

    @property
    def heartbeat_interval(self) -> float:
        return self._scale(5.0)

    @property
    def retry_delay(self) -> float:
        """The delay after a failed heartbeat, and the wait for a busy event loop."""
        return self._scale(1.0)

    @property
    def check_interval(self) -> float:
        """The interval at which a worker checks its own lease."""
        return self._scale(0.5)

    @property
    def rescue_interval(self) -> float:
        """The interval at which other workers check this lease."""
        return self._scale(2.0)

    def _scale(self, default: float) -> float:
        return default * min(self.seconds / DEFAULT_LEASE, 1.0)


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
