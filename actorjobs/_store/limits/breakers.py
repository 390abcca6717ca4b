"""Record the outcomes of attempts in circuit breakers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Literal

from sqlalchemy import Connection

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.claims import Settlement
from actorjobs._model.run import Outcome
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.keys import KeyLocks, MissingKeys, find_rules
from actorjobs._store.schema.columns import to_micros


def _judge(settlement: Settlement) -> Literal["success", "failure"] | None:
    """Return how an attempt counts for a circuit breaker, or `None` if it is ignored."""
    match settlement.outcome:
        case Outcome.SUCCEEDED:
            return "success"
        case Outcome.FAILED if settlement.decision.reason == "permanent" and not settlement.is_transient:
            return "success"  # A non-retryable error, such as a declined card, shows that the service responds.
        case Outcome.FAILED | Outcome.TIMED_OUT:
            return "failure"
        case _ if settlement.suspension is not None and settlement.suspension.has_progressed:
            return "success"  # Otherwise, a probe that goes to sleep would leave its breaker open.
        case _:
            return None


class BreakerHook:
    """The `SettleHook` of circuit breakers."""

    def __init__(self, context: StoreContext, locks: KeyLocks) -> None:
        self._context = context
        self._locks = locks

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Return the settlements of runs that have a circuit breaker."""
        if not self._context.partitions.has_any:
            return []
        partition_keys = {settlement.claim.partition_key for settlement in settlements}
        with_breaker = {key for key in partition_keys if self._breaker_keys(key)}
        return [settlement for settlement in settlements if settlement.claim.partition_key in with_breaker]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        """Record the outcomes in their circuit breakers, skipping locked keys.

        Raises:
            KeysLocked: Timed out waiting for a key's lock.
        """
        counted: list[Settlement] = []
        keys: set[str] = set()
        for settlement in settled:
            if _judge(settlement) is not None:
                counted.append(settlement)
                keys.update(self._breaker_keys(settlement.claim.partition_key))
        locked = self._locks.lock(connection, keys)
        while isinstance(locked, MissingKeys):
            self._locks.add(connection, locked.keys)  # Retention deleted the rows during the attempts.
            locked = self._locks.lock(connection, keys)
        for settlement in counted:
            started = to_micros(settlement.claim.claimed_at)
            for key in keys.intersection(PartitionKey.parse(settlement.claim.partition_key).limit_keys):
                locked.limiters[key].record_outcome(started, failed=_judge(settlement) == "failure")
        self._locks.save(connection, locked)
        return ()

    def _breaker_keys(self, partition_key: str) -> list[str]:
        rules = find_rules(self._context, PartitionKey.parse(partition_key).limit_keys)
        return [key for key, rule in rules.items() if rule.breaker is not None]
