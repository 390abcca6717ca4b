"""The store engine's extension points, in the order in which a run reaches them.

| phase    | protocol           | used when                                      |
|----------|--------------------|------------------------------------------------|
| dispatch | `AdmissionPolicy`  | `is_needed` returns `True` for the envelopes   |
| claim    | `Claimer`          | `handles` returns `True` for the request       |
| settle   | `SettleHook`       | `select` returns some of the settlements       |

The conditions are checked in memory. When none applies, a group of runs keeps the fast
path: one call to the dialect, which some databases execute as a single statement.
`Store` supplies the implementations. It creates the admission policy in `__init__`, and the
others on the first access to `attempts`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from sqlalchemy import Connection

from actorjobs._model.claims import ClaimRequest, ClaimResult, Settlement
from actorjobs._model.run import Accepted, Envelope
from actorjobs._store.sql.new_rows import NewRows


class AdmissionResult(Protocol):
    """Runs that have been inserted but have not yet affected other runs, except to take their keys."""

    results: list[Accepted | Exception]
    """The result of each envelope, in order."""

    def restore_keys(self, indexes: Iterable[int]) -> None:
        """Give back the idempotency keys that the discarded envelopes at these positions have freed."""
        ...

    def apply(self) -> None:
        """Update the affected runs, unless the engine has discarded the new runs."""
        ...


class AdmissionPolicy(Protocol):
    """A policy for inserting runs that may conflict with or refer to other runs."""

    def is_needed(self, envelopes: Sequence[Envelope]) -> bool:
        """Return `False` if a plain insert is enough for all of the envelopes."""
        ...

    def is_needed_without_conflict(self, envelope: Envelope) -> bool:
        """Return `False` if a plain insert is enough as long as it does not conflict."""
        ...

    def can_split(self, connection: Connection, envelopes: Sequence[Envelope]) -> bool:
        """Return `True` if the envelopes may be committed in several transactions."""
        ...

    def admit(
        self,
        connection: Connection,
        envelopes: Sequence[Envelope],
        rows: NewRows,
        lock_timeout: float,
        *,
        in_user_tx: bool,
        expects_conflict: bool,
    ) -> AdmissionResult:
        """Insert each row, or resolve its envelope to an existing run or an error.

        Implementations must also accept envelopes for which `is_needed` returns
        `False`. `in_user_tx` means that the application decides when the transaction ends.
        `expects_conflict` means that inserting these rows has just failed, and would probably fail again.

        Raises:
            LockTimeout: Another transaction held a lock for longer than `lock_timeout`
                seconds.
        """
        ...


class Claimer(Protocol):
    """A strategy that claims runs by rules beyond priority and due time."""

    def handles(self, request: ClaimRequest) -> bool:
        """Return `True` to replace the dialect's claim for this request."""
        ...

    async def claim_due(self, request: ClaimRequest, owner: str) -> ClaimResult:
        """Claim runs for `owner` in a separate transaction."""
        ...


class SettleHook(Protocol):
    """A hook that adds work to the transaction that settles attempts."""

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Return the settlements that concern this hook."""
        ...

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        """Process the selected settlements, and return the IDs of any runs it queued.

        Raises:
            RestartTransaction: The engine should roll back and settle again.
        """
        ...
