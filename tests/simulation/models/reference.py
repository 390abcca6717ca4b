"""An in-memory model of chains, batches, unique runs, replays and schedules.

It predicts only which work is done and when, and ignores databases, workers and
transactions. See `docs/jobs/workflows.md`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

Callbacks: TypeAlias = Sequence[Literal["then", "catch", "finally"]]
State: TypeAlias = Literal["blocked", "due", "succeeded", "failed", "canceled", "joined"]

HOUR = 3600.0
RATE_SECONDS = 60.05
"""`slow` starts once a minute, plus the margin in `_store/limits/limiter.py`."""
CALLBACK_SECONDS = 4.9
"""The retry delay of a callback, chosen so that no multiple coincides with a check."""
PAUSE_SECONDS = 657.5
"""The pause of `fragile`'s breaker, chosen so that its end never coincides with a check."""


@dataclass(eq=False, kw_only=True)
class Run:
    """A run with its unique `key` and the `successor` that replaced it, if any."""

    label: str
    kind: str = "work"
    is_bad: bool = False
    at: float = 0.0
    expires: float | None = None
    after: Sequence[Run | Batch] = ()
    previous_link: Run | None = None
    key: str = "k"
    tenant: str | None = None
    successor: Run | None = None
    tries: int = 0
    state: State = "due"
    canceled_with: Run | Batch | Literal["expiry"] | None = None

    def __post_init__(self) -> None:
        self.state = "blocked" if self.after else "due"

    @property
    def last(self) -> Run:
        """The last run in the chain of successors."""
        return self if self.successor is None else self.successor.last

    @property
    def is_done(self) -> bool:
        return self.last.state == "succeeded"

    @property
    def has_failed(self) -> bool:
        return self.last.state in ("failed", "canceled")

    @property
    def is_finished(self) -> bool:
        """Whether the run can make no more progress without an operator."""
        run = self.last
        is_stuck = run.state == "blocked" and any(
            dependency.is_finished and not dependency.is_done for dependency in run.after
        )
        return run.state in ("succeeded", "failed", "canceled") or is_stuck


@dataclass(eq=False, kw_only=True)
class Batch:
    label: str
    parent: Batch | None = None
    callbacks: Callbacks = ()
    members: list[Run | Batch] = field(default_factory=list["Run | Batch"])
    called: dict[str, Run] = field(default_factory=dict[str, Run])
    is_sealed: bool = False
    is_canceled: bool = False
    has_finished: bool = False
    owes_finally: bool = False

    @property
    def is_full(self) -> bool:
        return self.is_sealed and all(member.is_finished for member in self.members)

    @property
    def has_failed(self) -> bool:
        return self.is_finished and not self.is_done

    @property
    def has_failed_member(self) -> bool:
        """Whether a member has failed. A blocked run counts only once the batch is full."""
        if self.is_full:
            return not all(member.is_done for member in self.members)
        return any(member.has_failed for member in self.members)

    @property
    def is_done(self) -> bool:
        return self.is_finished and not self.is_canceled and all(member.is_done for member in self.members)

    @property
    def is_finished(self) -> bool:
        """Whether the batch's members and callbacks have finished."""
        callbacks_finished = all(callback.is_finished for callback in self.called.values())
        return self.is_full and self.has_finished and not self.owes_finally and callbacks_finished


class Reference:
    def __init__(self, now: float = 0.0) -> None:
        """Start the model at `now`, in seconds since the start of an hour."""
        self.now = now
        self.is_fixed = False
        self.runs: list[Run] = []
        self.batches: list[Batch] = []
        self.schedules: set[str] = set()
        self.started_slow = now - RATE_SECONDS
        self.failures = 0
        """The number of consecutive failures of `fragile`."""
        self.paused_until: float | None = None
        self.done: Counter[str] = Counter()

    def add(self, run: Run, batch: Batch | None = None) -> Run:
        self.runs.append(run)
        if batch is not None:
            batch.members.append(run)
        if run.state == "due":
            self._take_unique_key(run)
        return run

    def _take_unique_key(self, run: Run) -> None:
        """Deduplicate a unique run. This happens once it is unblocked and its payload is complete."""
        if run.kind not in ("once", "latest", "follow"):
            return
        for other in self.runs:
            is_same = (other.kind, other.key, other.tenant) == (run.kind, run.key, run.tenant)
            if other is not run and other.state == "due" and is_same:
                if run.kind == "latest":
                    other.label = run.label
                    other.is_bad = run.is_bad
                    other.at = run.at
                    other.expires = run.expires
                run.successor = other
                run.state = "joined"
                return

    # --- operator actions --------------------------------------------------------------------------------------------

    def cancel(self, run: Run, source: Run | Batch | Literal["expiry"] | None = None) -> None:
        run.state = "canceled"
        run.canceled_with = source
        for other in self.runs:
            if other.state == "blocked" and run in (item.last for item in other.after if isinstance(item, Run)):
                self.cancel(other, run)

    def cancel_by_id(self, run: Run) -> None:
        """Cancel a run with the link before it, which no other run can refer to."""
        self.cancel(run)
        if run.previous_link is not None and run.previous_link.last.state in ("due", "failed"):
            self.cancel(run.previous_link.last, run)

    def cancel_batch(self, batch: Batch) -> None:
        if not batch.is_finished:
            batch.is_sealed = batch.is_canceled = True
        for member in batch.members:
            if isinstance(member, Batch):
                self.cancel_batch(member)
            # A run that existed before the batch continues.
            elif member.state != "joined" and member.last.state in ("due", "blocked", "failed"):
                self.cancel(member.last, batch)
            elif member.state == "canceled" and isinstance(member.canceled_with, Run):
                member.canceled_with = batch
        if "then" in batch.called and batch.called["then"].state == "due":
            self.cancel(batch.called["then"], batch)
        for other in self.runs:
            if other.state == "blocked" and batch in other.after:
                self.cancel(other, batch)

    def replace(self, old: Run, new: Run) -> None:
        """Apply a replay, or a dispatch with the idempotency key of a failed run."""
        self._reopen(old)
        old.last.successor = new
        self.runs.append(new)

    def retry(self, run: Run) -> None:
        run.state = "due"
        run.at = self.now
        run.expires = None
        if not all(dependency.is_done for dependency in run.after):
            run.state = "blocked"
        self._reopen(run)

    def retry_batch(self, batch: Batch) -> None:
        """Retry the members of a batch without nested batches, except those that were canceled separately."""
        sources: list[object] = [batch, "expiry"]
        for run in [member.last for member in batch.members if isinstance(member, Run)]:
            if run.state == "failed" or (run.state == "canceled" and run.canceled_with in sources):
                sources.append(run)
                self.retry(run)

    def _reopen(self, member: Run | Batch) -> None:
        """Reopen the batches that contain `member`, a run that it superseded, or one of their dependents."""
        lineage = {member, *(run for run in self.runs if run.last is member)}
        dependents = [run for run in self.runs if run.state == "blocked" and lineage.intersection(run.after)]
        for batch in self.batches:
            if lineage.intersection(batch.members) and (batch.has_finished or batch.is_canceled):
                batch.has_finished = batch.is_canceled = False
                self._reopen(batch)
        for run in dependents:
            self._reopen(run)

    # --- time --------------------------------------------------------------------------------------------------------

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        self.settle()
        while moments := [moment for moment in self._moments() if self.now < moment <= end]:
            before = self.now
            self.now = min(moments)
            if self.now // HOUR > before // HOUR:
                self.done.update(self.schedules)
            self.settle()
        self.now = end

    def _moments(self) -> list[float]:
        due = [run for run in self.runs if run.state == "due"]
        ticks = [(self.now // HOUR + 1) * HOUR] if self.schedules else []
        expiring = [run.expires for run in self.runs if run.state in ("due", "blocked") and run.expires is not None]
        paused = [self.paused_until] if self.paused_until and any(run.kind == "fragile" for run in due) else []
        slow = [self.started_slow + RATE_SECONDS] if any(run.kind == "slow" for run in due) else []
        return [run.at for run in due] + ticks + expiring + slow + paused

    def settle(self) -> None:
        """Perform all work that is due now."""
        while self._start_fragile() or sum(map(self._step, self.runs)) or sum(map(self._step_batch, self.batches)):
            pass

    def _start_fragile(self) -> int:
        """Start the due `fragile` runs, or only a half-open probe after a pause."""
        due = [run for run in self.runs if run.kind == "fragile" and run.state == "due" and run.at <= self.now]
        if self.paused_until is not None:
            due = sorted(due, key=lambda run: run.at)[:1] if self.now >= self.paused_until else []
        was_paused = self.paused_until is not None
        self.paused_until = None if due else self.paused_until
        for run in due:
            self._perform(run)
            if self.paused_until is None:
                self.failures = self.failures + 1 if run.state == "failed" else 0
                if self.failures == 2 or (was_paused and run.state == "failed"):
                    self.paused_until = self.now + PAUSE_SECONDS
                    self.failures = 0
        return len(due)

    def _step(self, run: Run) -> bool:
        if run.state in ("blocked", "due") and run.expires is not None and run.expires <= self.now and not run.tries:
            self.cancel(run, "expiry")
            return True
        if run.state == "blocked" and all(dependency.is_done for dependency in run.after):
            run.state = "due"
            run.at = self.now
            self._take_unique_key(run)
            return True
        if run.state != "due" or run.at > self.now or run.kind == "fragile":
            return False
        if run.kind == "slow":
            waiting = [
                other for other in self.runs if other.kind == "slow" and other.state == "due" and other.at <= self.now
            ]
            if self.now < self.started_slow + RATE_SECONDS or run is not min(waiting, key=lambda other: other.at):
                return False
            self.started_slow = self.now
        run.tries += 1
        if run.kind == "call" and run.tries == 1 and not run.label.endswith("finally"):
            run.at = self.now + CALLBACK_SECONDS
        elif run.kind == "load" and run.tries == 1:
            self.batches.append(batch := Batch(label=run.label, callbacks=("then",)))
            for part in "12":
                self.add(Run(label=run.label + part, at=self.now), batch)
            batch.is_sealed = True
            run.at = self.now + CALLBACK_SECONDS
        else:
            self._perform(run)
        return True

    def _perform(self, run: Run) -> None:
        if run.is_bad and not self.is_fixed:
            run.state = "failed"
        else:
            run.state = "succeeded"
            self.done[run.label] += 1

    def _step_batch(self, batch: Batch) -> bool:
        has_failed = batch.has_failed_member
        if has_failed and not batch.is_canceled and self._call(batch, "catch"):
            return True
        if batch.is_full and not batch.has_finished:
            batch.has_finished = True
            batch.owes_finally = "finally" in batch.callbacks
            if not has_failed and not batch.is_canceled:
                self._call(batch, "then")
            return True
        if (
            batch.has_finished
            and batch.owes_finally
            and all(callback.is_finished for callback in batch.called.values())
        ):
            batch.called.pop("finally", None)
            batch.owes_finally = False
            return self._call(batch, "finally")
        return False

    def _call(self, batch: Batch, kind: str) -> bool:
        if kind not in batch.callbacks or kind in batch.called:
            return False
        batch.called[kind] = Run(label=f"{batch.label}.{kind}", kind="call", at=self.now)
        self.runs.append(batch.called[kind])
        return True
