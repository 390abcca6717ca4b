"""Count the outcomes of attempts in circuit breakers."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sqlalchemy import Connection

from actorjobs._jobs.partitions import keys_in
from actorjobs._model.claims import Settlement
from actorjobs._model.run import Outcome
from actorjobs._store.context import StoreCore
from actorjobs._store.limits.keys import KeyLocks, MissingKeys
from actorjobs._store.schema.columns import to_micros

_COUNTED = (Outcome.SUCCEEDED, Outcome.FAILED, Outcome.TIMED_OUT)


class BreakerHook:
    """The `SettleHook` of circuit breakers."""

    def __init__(self, core: StoreCore, locks: KeyLocks) -> None:
        self._core = core
        self._locks = locks

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Return the settlements of runs that have a circuit breaker."""
        if not self._core.lanes.has_any:
            return []
        lanes = set(filter(self._breaker_keys, {settlement.claim.lane for settlement in settlements}))
        return [settlement for settlement in settlements if settlement.claim.lane in lanes]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        """Record the outcomes in their circuit breakers, skipping locked keys.

        Raises:
            KeysHeld: Timed out waiting for a key's lock.
        """
        counted = [settlement for settlement in settled if settlement.outcome in _COUNTED]
        keys = {key for settlement in counted for key in self._breaker_keys(settlement.claim.lane)}
        locked = self._locks.lock(connection, keys)
        if isinstance(locked, MissingKeys):
            return ()  # deleted after a month without a claim
        for settlement in counted:
            started = to_micros(settlement.claim.claimed_at)
            for key in keys.intersection(keys_in(settlement.claim.lane)):
                locked.gates[key].note(started, has_failed=settlement.outcome is not Outcome.SUCCEEDED)
        self._locks.save(connection, locked)
        return ()

    def _breaker_keys(self, lane: str) -> list[str]:
        rules = {key: self._core.lanes.rule(key) for key in keys_in(lane)}
        return [key for key, rule in rules.items() if rule is not None and rule.breaker is not None]
