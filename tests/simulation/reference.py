"""What belongs together, in memory: runs, chains, batches, unique runs, replays, schedules. See docs/jobs/workflows.md.

It knows nothing of databases, workers and transactions, and says only which work is done, and when.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

Calls: TypeAlias = Sequence[Literal["then", "catch", "finally"]]
State: TypeAlias = Literal["waits", "due", "succeeded", "failed", "canceled", "joined"]

HOUR = 3600.0
RATE_SECONDS = 60.05
"""`slow` starts once a minute. A start counts a moment longer: see `_store/limits/limiter.py`."""
CALLBACK_SECONDS = 4.9
"""The pause before the second attempt of a callback. No program stops after one or two of them."""
PAUSE_SECONDS = 657.5
"""How long the breaker of `fragile` pauses after two failures in a row. No program stops at the very end of it."""


@dataclass(eq=False, kw_only=True)
class Run:
    """`key` is what a unique run is compared by. `heir` has taken the place of this run."""

    label: str
    kind: str = "work"
    is_bad: bool = False
    at: float = 0.0
    expires: float | None = None
    after: Sequence[Run | Batch] = ()
    key: str = "k"
    tenant: str | None = None
    heir: Run | None = None
    tries: int = 0
    state: State = "due"

    def __post_init__(self) -> None:
        self.state = "waits" if self.after else "due"

    @property
    def last(self) -> Run:
        """The run that has this one's place now."""
        return self if self.heir is None else self.heir.last

    @property
    def is_done(self) -> bool:
        return self.last.state == "succeeded"

    @property
    def is_over(self) -> bool:
        """Whether it cannot go on by itself."""
        run = self.last
        waits_in_vain = run.state == "waits" and any(one.is_over and not one.is_done for one in run.after)
        return run.state in ("succeeded", "failed", "canceled") or waits_in_vain


@dataclass(eq=False, kw_only=True)
class Batch:
    label: str
    parent: Batch | None = None
    calls: Calls = ()
    places: list[Run | Batch] = field(default_factory=list["Run | Batch"])
    called: dict[str, Run] = field(default_factory=dict[str, Run])
    is_sealed: bool = False
    is_canceled: bool = False
    has_ended: bool = False
    owes_finally: bool = False

    @property
    def is_full(self) -> bool:
        return self.is_sealed and all(one.is_over for one in self.places)

    @property
    def is_done(self) -> bool:
        return self.is_over and not self.is_canceled and all(one.is_done for one in self.places)

    @property
    def is_over(self) -> bool:
        """Its runs and its callbacks are over."""
        calls_are_over = all(one.is_over for one in self.called.values())
        return self.is_full and self.has_ended and not self.owes_finally and calls_are_over


class Reference:
    def __init__(self, now: float = 0.0) -> None:
        """`now` is in seconds since the beginning of some hour."""
        self.now = now
        self.is_mended = False
        self.runs: list[Run] = []
        self.batches: list[Batch] = []
        self.schedules: set[str] = set()
        self.started_slow = now - RATE_SECONDS
        self.failures = 0
        """Of `fragile`, in a row."""
        self.paused_until: float | None = None
        self.done = Counter[str]()

    def add(self, run: Run, batch: Batch | None = None) -> Run:
        self.runs.append(run)
        if batch is not None:
            batch.places.append(run)
        if run.state == "due":
            self._take_place(run)
        return run

    def _take_place(self, run: Run) -> None:
        """A unique run is compared with others when it is due, or has its time: then its payload is whole."""
        if run.kind not in ("once", "latest", "follow"):
            return
        for twin in self.runs:
            is_same = (twin.kind, twin.key, twin.tenant) == (run.kind, run.key, run.tenant)
            if twin is not run and twin.state == "due" and is_same:
                if run.kind == "latest":
                    twin.label, twin.is_bad, twin.at, twin.expires = run.label, run.is_bad, run.at, run.expires
                run.heir, run.state = twin, "joined"
                return

    # --- what people do ----------------------------------------------------------------------------------------------

    def cancel(self, run: Run) -> None:
        run.state = "canceled"
        for other in self.runs:
            if other.state == "waits" and run in other.after:
                self.cancel(other)

    def cancel_batch(self, batch: Batch) -> None:
        if not batch.is_over:
            batch.is_sealed = batch.is_canceled = True
        for one in batch.places:
            if isinstance(one, Batch):
                self.cancel_batch(one)
            elif one.state != "joined" and one.last.state in ("due", "waits"):  # what was there before goes on
                self.cancel(one.last)
        if "then" in batch.called and batch.called["then"].state == "due":
            self.cancel(batch.called["then"])
        for other in self.runs:
            if other.state == "waits" and batch in other.after:
                self.cancel(other)

    def replace(self, old: Run, new: Run) -> None:
        """A replay, or a dispatch with the key of a run that has failed."""
        self._reopen(old)
        old.last.heir = new
        self.runs.append(new)

    def retry(self, run: Run) -> None:
        run.state, run.at, run.expires = "due", self.now, None
        if not all(one.is_done for one in run.after):
            run.state = "waits"
        self._reopen(run)

    def _reopen(self, one: Run | Batch) -> None:
        """The batches around it, and those that wait for it, have not ended any more."""
        behind = [run for run in self.runs if run.state == "waits" and one in run.after]
        for batch in self.batches:
            if one in batch.places and (batch.has_ended or batch.is_canceled):
                batch.has_ended = batch.is_canceled = False
                self._reopen(batch)
        for run in behind:
            self._reopen(run)

    # --- time --------------------------------------------------------------------------------------------------------

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        self.settle()
        while moments := [one for one in self._moments() if self.now < one <= end]:
            before, self.now = self.now, min(moments)
            if self.now // HOUR > before // HOUR:
                self.done.update(self.schedules)
            self.settle()
        self.now = end

    def _moments(self) -> list[float]:
        due = [run for run in self.runs if run.state == "due"]
        ticks = [(self.now // HOUR + 1) * HOUR] if self.schedules else []
        expiring = [run.expires for run in self.runs if run.state in ("due", "waits") and run.expires is not None]
        paused = [self.paused_until] if self.paused_until and any(run.kind == "fragile" for run in due) else []
        slow = [self.started_slow + RATE_SECONDS] if any(run.kind == "slow" for run in due) else []
        return [run.at for run in due] + ticks + expiring + slow + paused

    def settle(self) -> None:
        """Do all that is due now."""
        while self._start_fragile() or sum(map(self._step, self.runs)) or sum(map(self._step_batch, self.batches)):
            pass

    def _start_fragile(self) -> int:
        """Start all `fragile` runs that are due; after a pause only the first one, which decides about the others."""
        due = [run for run in self.runs if run.kind == "fragile" and run.state == "due" and run.at <= self.now]
        if self.paused_until is not None:
            due = sorted(due, key=lambda run: run.at)[:1] if self.now >= self.paused_until else []
        was_paused, self.paused_until = self.paused_until is not None, None if due else self.paused_until
        for run in due:
            self._perform(run)
            if self.paused_until is None:
                self.failures = self.failures + 1 if run.state == "failed" else 0
                if self.failures == 2 or (was_paused and run.state == "failed"):
                    self.paused_until, self.failures = self.now + PAUSE_SECONDS, 0
        return len(due)

    def _step(self, run: Run) -> bool:
        if run.state in ("waits", "due") and run.expires is not None and run.expires <= self.now and not run.tries:
            self.cancel(run)
            return True
        if run.state == "waits" and all(one.is_done for one in run.after):
            run.state, run.at = "due", self.now
            self._take_place(run)
            return True
        if run.state != "due" or run.at > self.now or run.kind == "fragile":
            return False
        if run.kind == "slow":
            waiting = [one for one in self.runs if one.kind == "slow" and one.state == "due" and one.at <= self.now]
            if self.now < self.started_slow + RATE_SECONDS or run is not min(waiting, key=lambda one: one.at):
                return False
            self.started_slow = self.now
        run.tries += 1
        if run.kind == "call" and run.tries == 1 and not run.label.endswith("finally"):
            run.at = self.now + CALLBACK_SECONDS
        elif run.kind == "load" and run.tries == 1:
            self.batches.append(batch := Batch(label=run.label, calls=("then",)))
            for part in "12":
                self.add(Run(label=run.label + part, at=self.now), batch)
            batch.is_sealed, run.at = True, self.now + CALLBACK_SECONDS
        else:
            self._perform(run)
        return True

    def _perform(self, run: Run) -> None:
        if run.is_bad and not self.is_mended:
            run.state = "failed"
        else:
            run.state = "succeeded"
            self.done[run.label] += 1

    def _step_batch(self, batch: Batch) -> bool:
        has_failed = any(one.is_over and not one.is_done for one in batch.places)
        if has_failed and not batch.is_canceled and self._call(batch, "catch"):
            return True
        if batch.is_full and not batch.has_ended:
            batch.has_ended, batch.owes_finally = True, "finally" in batch.calls
            if not has_failed and not batch.is_canceled:
                self._call(batch, "then")
            return True
        if batch.has_ended and batch.owes_finally and all(one.is_over for one in batch.called.values()):
            batch.called.pop("finally", None)
            batch.owes_finally = False
            return self._call(batch, "finally")
        return False

    def _call(self, batch: Batch, word: str) -> bool:
        if word not in batch.calls or word in batch.called:
            return False
        batch.called[word] = Run(label=f"{batch.label}.{word}", kind="call", at=self.now)
        self.runs.append(batch.called[word])
        return True
