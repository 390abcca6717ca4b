"""Generate small random programs as readable Python, and apply them to the reference.

A program is a list of tuples of small integers, which Hypothesis can shrink. Each tuple
selects an operation and four arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias, TypeVar

from hypothesis import strategies as st

from tests.simulation.models.reference import Batch, Callbacks, Reference, Run

T = TypeVar("T")

CALLBACKS: Sequence[Callbacks] = [
    ("then",),
    ("finally",),
    ("then", "catch"),
    ("then", "catch", "finally"),
    ("finally",),
    (),
]
OPERATIONS = (
    *(
        "run",
        "once",
        "latest",
        "slow",
        "fragile",
        "fragile",
        "keyed",
        "expiring",
        "chain",
        "follow",
        "load",
        "schedule",
    ),
    *("open",) * 6,
    *("seal",) * 4,
    *("fix", "retry", "retry", "replay", "again", "cancel", "cancel_batch", "retry_batch", "retry_batch"),
    *("time", "time", "days", "restart", "lose", "kill", "kill"),
)
FIRST = ("", "run", "run", "chain", "keyed", "run")
"""The first operation in a batch. From index 3 on, its run fails."""
SECONDS = (1, 10, 100, 3600, 10, 100)

Numbers: TypeAlias = tuple[int, int, int, int, int]

numbers = st.tuples(st.integers(0, len(OPERATIONS) - 1), *[st.integers(0, 5)] * 4)
programs = st.lists(numbers, min_size=5, max_size=12)


class Writer:
    """A translator from numbers to lines of code that also updates `reference`."""

    def __init__(self, program: Sequence[Numbers], *, now: float = 0.0, may_restart: bool = True) -> None:
        self.reference = Reference(now)
        self.runs: dict[str, Run] = {}
        """The runs, by their variable names in the program."""
        self._program = program
        self._may_restart = may_restart
        self._names = iter("abcdefghijklmnopqstuvwxyz")  # `r` is the runtime.
        self._keys: dict[str, str] = {}
        """The dispatch expression of each run that has an idempotency key."""
        self._ordered: dict[Run, set[Run]] = {}
        """The `Ordered` runs, each with those that had succeeded before its dispatch."""

    def lines(self) -> Iterator[str]:
        for operation, *args in self._program:
            write: Callable[..., str | None] = getattr(self, f"_{OPERATIONS[operation]}")
            if line := write(*args) or self._run(*args):  # Fall back if the operation does not apply.
                self.reference.settle()
                yield line
        for batch in self.reference.batches:
            if not batch.is_sealed:
                yield self._seal_one(batch)
        yield self._time(3, 0, 0, 0)

    # --- dispatches --------------------------------------------------------------------------------------------------

    def _run(
        self, batch_index: int, bad: int, delay: int, after: int, *, kind: str = "work", key: str = ""
    ) -> str | None:
        label = next(self._names)
        batch = self._open_batch(batch_index)
        options: list[str] = []
        tenant = "acme" if delay == 5 else None
        seconds = 60 if delay in (3, 4) else 0
        other = _pick(list(self.runs), after) if after > 2 and not seconds and kind == "work" else None
        if other is not None and self.runs[other].last.state == "canceled":
            return None
        if seconds:
            options.append(f"delay={seconds}")
        if tenant:
            options.append(f"tenant={tenant}")
        if other:
            options.append(f"after={other}")
        if key:
            options.append(f'idempotency_key="{label}"')
        before = [self.runs[other]] if other else []
        at = self.reference.now + seconds
        run = Run(label=label, kind=kind, is_bad=bad > 3, at=at, after=before, tenant=tenant)
        self.runs[label] = self.reference.add(run, batch)
        # These jobs must do the same work as a plain job, so the reference does not distinguish them.
        name = ("work", "chunked", "chunked", "ordered")[len(self.runs) % 4] if kind == "work" else kind
        if name == "ordered":
            self._ordered[run] = {other for other in self._ordered if other.is_done}
        job = f"{name}.options({', '.join(options)})" if options else name
        arguments = f'"{label}", bad=True' if bad > 3 else f'"{label}"'
        if name == "chunked":
            arguments = f"Work(label={arguments})"
        if key and not other and not seconds:
            self._keys[label] = f"{job}.dispatch({arguments})"
        return f"{label} = await " + (
            f"{batch.label}.dispatch({job}, {arguments})" if batch else f"{job}.dispatch({arguments})"
        )

    def _once(self, *args: int) -> str | None:
        return self._run(*args, kind="once")

    def _latest(self, *args: int) -> str | None:
        return self._run(*args, kind="latest")

    def _slow(self, *args: int) -> str | None:
        return self._run(*args, kind="slow")

    def _fragile(self, *args: int) -> str | None:
        return self._run(*args, kind="fragile")

    def _keyed(self, *args: int) -> str | None:
        return self._run(*args, key="label")

    def _expiring(self, batch_index: int, bad: int, which: int, _: int) -> str | None:
        """Dispatch a dependent run that expires after 30 seconds."""
        other = _pick(list(self.runs), which)
        if other is None or self.runs[other].last.state == "canceled":
            return None
        label = next(self._names)
        batch = self._open_batch(batch_index)
        run = Run(label=label, after=[self.runs[other]], expires=self.reference.now + 30)
        self.runs[label] = self.reference.add(run, batch)
        job = f"work.options(after={other}, expires_in=30)"
        return f"{label} = await " + (
            f'{batch.label}.dispatch({job}, "{label}")' if batch else f'{job}.dispatch("{label}")'
        )

    def _load(self, *_: int) -> str:
        """Dispatch a run that fills a batch, fails, and is retried."""
        label = next(self._names)
        self.runs[label] = self.reference.add(Run(label=label, kind="load", at=self.reference.now))
        return f'{label} = await load.dispatch("{label}")'

    def _chain(self, batch_index: int, bad: int, _: int, __: int, *, second: str = "work") -> str:
        label = next(self._names)
        batch = self._open_batch(batch_index)
        first = self.reference.add(Run(label=f"{label}1", is_bad=bad > 3, at=self.reference.now), batch)
        after = f"{label}1+" if second == "follow" else f"{label}2"
        run = Run(label=after, kind=second, after=[first], previous_link=first, key=f"{label}1")
        self.runs[label] = self.reference.add(run, batch)
        args = f'"{label}1", bad=True' if bad > 3 else f'"{label}1"'
        then = "follow.step(size=800)" if second == "follow" else f'work.step("{label}2", bad=False)'
        chain = f"aj.chain(work.step({args}), {then})"
        return f"{label} = await " + (f"{batch.label}.dispatch({chain})" if batch else f"{chain}.dispatch()")

    def _follow(self, *args: int) -> str:
        """Dispatch a chain whose unique second link takes its key from the first."""
        return self._chain(*args[:4], second="follow")

    def _schedule(self, which: int, *_: int) -> str:
        name = f"hourly-{which % 2}"
        if name in self.reference.schedules:
            self.reference.schedules.remove(name)
            return f'await r.schedules.delete("{name}")'
        self.reference.schedules.add(name)
        return f'await r.schedules.put(aj.Schedule("{name}", job=work.envelope("{name}"), every=3600))'

    # --- batches -----------------------------------------------------------------------------------------------------

    def _open_batch(self, number: int) -> Batch | None:
        """Pick an open batch, or return `None`."""
        return (
            _pick([batch for batch in reversed(self.reference.batches) if not batch.is_sealed], number - 1)
            if number
            else None
        )

    def _open(self, batch_index: int, callbacks: int, number: int, first: int) -> str:
        parent = self._open_batch(batch_index)
        kinds = CALLBACKS[callbacks]
        batch = Batch(label=next(self._names).upper(), parent=parent, callbacks=kinds)
        self.reference.batches.append(batch)
        if parent is not None:
            parent.members.append(batch)
        job = "unique_call" if first == 5 else "call"
        args = ['"pages"']
        args += [f'{kind}{"_" * (kind == "finally")}={job}.envelope("{batch.label}.{kind}")' for kind in kinds]
        call = f"{parent.label if parent else 'r'}.batch({', '.join(args)})"
        lines = [f"{batch.label} = await fill({call})"]
        if FIRST[first]:
            write: Callable[..., str | None] = getattr(self, f"_{FIRST[first]}")
            lines.append(write(1, 4 if first > 2 else 0, 0, 0) or "")
        if number in (3, 5):
            lines.append(self._seal_one(batch))
        return "\n".join(filter(None, lines))

    def _seal_one(self, batch: Batch) -> str:
        """Seal the batch, or its innermost open child if it has one."""
        inner = [child for child in self.reference.batches if child.parent is batch and not child.is_sealed]
        if inner:
            return self._seal_one(inner[0])
        batch.is_sealed = True
        self.reference.settle()
        return f"await seal({batch.label})"

    def _seal(self, which: int, *_: int) -> str | None:
        batch = _pick([batch for batch in self.reference.batches if not batch.is_sealed], which)
        return None if batch is None else self._seal_one(batch)

    # --- repairs -----------------------------------------------------------------------------------------------------

    def _fix(self, *_: int) -> str | None:
        if self.reference.is_fixed:
            return None
        self.reference.is_fixed = True
        return "fix()"

    def _maybe_fix(self, choice: int) -> str:
        """Usually fix the cause of failures before work is repeated."""
        return "fix()\n" if choice and self._fix() else ""

    def _pick_run(self, which: int, *states: str) -> str | None:
        """Pick the name of a run that is in one of `states` and has no successor."""
        return _pick([name for name, run in self.runs.items() if run.state in states and run.successor is None], which)

    def _may_be_obsolete(self, run: Run) -> bool:
        """Return `True` if another run may have overtaken the run, which forbids its recovery."""
        if run in self._ordered:
            others = self._ordered.keys() - self._ordered[run] - {run}
            return any(other.is_done and other.tenant == run.tenant for other in others)
        later = self.reference.runs[self.reference.runs.index(run) + 1 :]
        return run.kind == "latest" and any(other.kind == "latest" for other in later)

    def _retry(self, which: int, choice: int, *_: int) -> str | None:
        name = self._pick_run(which, "failed")
        if name is None or self.runs[name].kind in ("once", "latest", "follow"):  # Another run may hold its unique key.
            return None
        self.reference.retry(self.runs[name])
        override = ", force=True" if self._may_be_obsolete(self.runs[name]) else ""
        return f"{self._maybe_fix(choice)}await r.runs.retry({name}.id{override})"

    def _replay(self, which: int, choice: int, *_: int) -> str | None:
        name = self._pick_run(which, "failed")
        if name is None or self._may_be_obsolete(self.runs[name]):
            return None
        old = self.runs[name]
        waiting = {(run.kind, run.tenant) for run in self.reference.runs if run.state == "due"}
        if old.kind == "once" and (old.kind, old.tenant) in waiting:  # Another run holds its unique key.
            return None
        kind = old.kind if old.kind in ("slow", "fragile", "once") else "work"  # A failed `latest` has no key.
        replay = Run(label=old.label, kind=kind, is_bad=old.is_bad, at=self.reference.now, tenant=old.tenant)
        self.reference.replace(old, replay)
        return f"{self._maybe_fix(choice)}await {name}.replay()"

    def _again(self, which: int, choice: int, *_: int) -> str | None:
        """Dispatch again with the idempotency key of a failed run."""
        failed = [name for name in self._keys if self.runs[name].last.state in ("failed", "canceled")]
        name = _pick(failed, which)
        if name is None:
            return None
        old = self.runs[name]
        self.reference.replace(old, Run(label=old.label, is_bad=old.is_bad, at=self.reference.now))
        return f"{self._maybe_fix(choice)}await {self._keys[name]}"

    def _cancel(self, which: int, *_: int) -> str | None:
        name = self._pick_run(which, "due", "blocked", "failed")
        if name is None:
            return None
        self.reference.cancel_by_id(self.runs[name])
        return f"await {name}.cancel()"

    def _cancel_batch(self, which: int, *_: int) -> str | None:
        batch = _pick([batch for batch in self.reference.batches if not batch.has_finished], which)
        if batch is None:
            return None
        self.reference.cancel_batch(batch)
        return f"await r.batches.cancel({batch.label}.id)"

    def _retry_batch(self, which: int, choice: int, *_: int) -> str | None:
        batch = _pick(
            [batch for batch in self.reference.batches if batch.has_finished and not batch.is_canceled], which
        )
        if batch is None or any(isinstance(member, Batch) or self._may_be_obsolete(member) for member in batch.members):
            return None
        if not any(member.has_failed for member in batch.members):
            return None
        self.reference.retry_batch(batch)
        return f"{self._maybe_fix(choice)}await r.batches.retry({batch.label}.id)"

    # --- time --------------------------------------------------------------------------------------------------------

    def _time(self, choice: int, *_: int) -> str:
        self.reference.advance(SECONDS[choice])
        return f"await clock.advance({SECONDS[choice]})"

    def _days(self, choice: int, *args: int) -> str:
        """Advance the clock until succeeded runs are purged."""
        if choice < 4 or self.reference.schedules:  # Eight days of hourly ticks would be slow.
            return self._time(choice, *args)
        self.reference.advance(8 * 86400)
        self.runs = {name: run for name, run in self.runs.items() if not run.is_done}
        self._keys = {name: dispatch for name, dispatch in self._keys.items() if name in self.runs}
        return "await clock.advance(days=8)"

    def _restart(self, *_: int) -> str | None:
        """Restart the runtime as a deployment would, unless a batch is still open."""
        if not self._may_restart or any(not batch.is_sealed for batch in self.reference.batches):
            return None
        return "await r.close()\nawait r.open()"

    def _lose(self, *args: int) -> str:
        """Dispatch a chain while unblocking fails, as in a brief database outage."""
        return f"lose()\n{self._chain(*args)}"

    def _kill(self, which: int, *args: int) -> str:
        """Let another worker claim the due runs, and then kill it."""
        write: Callable[..., str | None] = (self._run, self._once, self._chain, self._load, self._open, self._follow)[
            which
        ]
        return f"await kill()\n{write(*args, 0) or self._run(*args, 0)}"


def _pick(items: Sequence[T], number: int) -> T | None:
    return items[number % len(items)] if items else None


def format_program(lines: Sequence[str], note: str) -> str:
    """Format the program as a function that ends with `note` as a comment."""
    body = "\n".join(lines).replace("\n", "\n    ")
    return f"async def program(r, clock):\n    {body}\n    # {note}"
