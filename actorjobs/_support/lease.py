"""The deadlines that derive from the duration of a worker's lease."""

from __future__ import annotations

from dataclasses import dataclass

DEFAULT_LEASE = 15.0
MIN_LEASE = 3.0
"""The shortest lease, which leaves a heartbeat one second to complete."""
MAX_LEASE = 300.0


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
