"""Small random programs, as lines of Python that a person can read. Each does the same in the reference.

A program is a list of small numbers, so that Hypothesis can shorten it: an operation, and four numbers that choose how.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias, TypeVar

from hypothesis import strategies as st

from tests.simulation.reference import Batch, Calls, Reference, Run

T = TypeVar("T")

CALLS: Sequence[Calls] = [("then",), ("finally",), ("then", "catch"), ("then", "catch", "finally"), ("finally",), ()]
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
    *("mend", "retry", "retry", "replay", "again", "cancel", "cancel_batch", "retry_batch", "retry_batch"),
    *("time", "time", "days", "restart", "lose", "kill", "kill"),
)
FIRST = ("", "run", "run", "chain", "keyed", "run")
"""What a batch begins with. From the third on it is bad."""
SECONDS = (1, 10, 100, 3600, 10, 100)

Numbers: TypeAlias = tuple[int, int, int, int, int]

numbers = st.tuples(st.integers(0, len(OPERATIONS) - 1), *[st.integers(0, 5)] * 4)
programs = st.lists(numbers, min_size=5, max_size=12)


class Writer:
    """Turns numbers into lines, and does the same in its `reference`: `for line in Writer(program).lines()`."""

    def __init__(self, program: Sequence[Numbers], *, now: float = 0.0, may_restart: bool = True) -> None:
        self.reference = Reference(now)
        self.runs: dict[str, Run] = {}
        """By the names that they have in the program."""
        self._program = program
        self._may_restart = may_restart
        self._names = iter("abcdefghijklmnopqrstuvwxyz")
        self._keys: dict[str, str] = {}
        """The dispatches of runs with keys."""

    def lines(self) -> Iterator[str]:
        for operation, *given in self._program:
            write: Callable[..., str | None] = getattr(self, f"_{OPERATIONS[operation]}")
            if line := write(*given) or self._run(*given):  # if it does not fit here
                self.reference.settle()
                yield line
        for batch in self.reference.batches:
            if not batch.is_sealed:
                yield self._seal_one(batch)
        yield self._time(3, 0, 0, 0)

    # --- dispatches --------------------------------------------------------------------------------------------------

    def _run(self, place: int, bad: int, delay: int, after: int, *, kind: str = "work", key: str = "") -> str | None:
        label, batch, options = next(self._names), self._open_batch(place), list[str]()
        tenant = "acme" if delay == 5 else None
        seconds = 60 if delay in (3, 4) else 0
        other = _pick([*self.runs], after) if after > 2 and not seconds and kind == "work" else None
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
        job = f"{kind}.options({', '.join(options)})" if options else kind
        given = f'"{label}", bad=True' if bad > 3 else f'"{label}"'
        if key and not other and not seconds:
            self._keys[label] = f"{job}.dispatch({given})"
        return f"{label} = await " + (
            f"{batch.label}.dispatch({job}, {given})" if batch else f"{job}.dispatch({given})"
        )

    def _once(self, *given: int) -> str | None:
        return self._run(*given, kind="once")

    def _latest(self, *given: int) -> str | None:
        return self._run(*given, kind="latest")

    def _slow(self, *given: int) -> str | None:
        return self._run(*given, kind="slow")

    def _fragile(self, *given: int) -> str | None:
        return self._run(*given, kind="fragile")

    def _keyed(self, *given: int) -> str | None:
        return self._run(*given, key="its own")

    def _expiring(self, place: int, bad: int, which: int, _: int) -> str | None:
        """A run that waits for another, but not for long."""
        other = _pick([*self.runs], which)
        if other is None or self.runs[other].last.state == "canceled":
            return None
        label, batch = next(self._names), self._open_batch(place)
        run = Run(label=label, after=[self.runs[other]], expires=self.reference.now + 30)
        self.runs[label] = self.reference.add(run, batch)
        job = f"work.options(after={other}, expires_in=30)"
        return f"{label} = await " + (
            f'{batch.label}.dispatch({job}, "{label}")' if batch else f'{job}.dispatch("{label}")'
        )

    def _load(self, *_: int) -> str:
        """A run that fills a batch, fails, and is tried again."""
        label = next(self._names)
        self.runs[label] = self.reference.add(Run(label=label, kind="load", at=self.reference.now))
        return f'{label} = await load.dispatch("{label}")'

    def _chain(self, place: int, bad: int, _: int, __: int, *, second: str = "work") -> str:
        label, batch = next(self._names), self._open_batch(place)
        first = self.reference.add(Run(label=f"{label}1", is_bad=bad > 3, at=self.reference.now), batch)
        after = f"{label}1+" if second == "follow" else f"{label}2"
        run = Run(label=after, kind=second, after=[first], key=f"{label}1")
        self.runs[label] = self.reference.add(run, batch)
        given = f'"{label}1", bad=True' if bad > 3 else f'"{label}1"'
        then = "follow.step(size=800)" if second == "follow" else f'work.step("{label}2", bad=False)'
        chain = f"aj.chain(work.step({given}), {then})"
        return f"{label} = await " + (f"{batch.label}.dispatch({chain})" if batch else f"{chain}.dispatch()")

    def _follow(self, *given: int) -> str:
        """A chain whose unique second step takes its key from the first."""
        return self._chain(*given[:4], second="follow")

    def _schedule(self, which: int, *_: int) -> str:
        name = f"hourly-{which % 2}"
        if name in self.reference.schedules:
            self.reference.schedules.remove(name)
            return f'await r.schedules.delete("{name}")'
        self.reference.schedules.add(name)
        return f'await r.schedules.put(aj.Schedule("{name}", job=work.envelope("{name}"), every=3600))'

    # --- batches -----------------------------------------------------------------------------------------------------

    def _open_batch(self, number: int) -> Batch | None:
        """An open batch, or none."""
        return (
            _pick([one for one in reversed(self.reference.batches) if not one.is_sealed], number - 1)
            if number
            else None
        )

    def _open(self, place: int, calls: int, number: int, first: int) -> str:
        parent, words = self._open_batch(place), CALLS[calls]
        batch = Batch(label=next(self._names).upper(), parent=parent, calls=words)
        self.reference.batches.append(batch)
        if parent is not None:
            parent.places.append(batch)
        job = "unique_call" if first == 5 else "call"
        given = ['"pages"']
        given += [f'{word}{"_" * (word == "finally")}={job}.envelope("{batch.label}.{word}")' for word in words]
        call = f"{parent.label if parent else 'r'}.batch({', '.join(given)})"
        lines = [f"{batch.label} = await fill({call})"]
        if FIRST[first]:
            write: Callable[..., str | None] = getattr(self, f"_{FIRST[first]}")
            lines.append(write(1, 4 if first > 2 else 0, 0, 0) or "")
        if number in (3, 5):
            lines.append(self._seal_one(batch))
        return "\n".join(filter(None, lines))

    def _seal_one(self, batch: Batch) -> str:
        """Leave the batch, or first one inside it."""
        inner = [one for one in self.reference.batches if one.parent is batch and not one.is_sealed]
        if inner:
            return self._seal_one(inner[0])
        batch.is_sealed = True
        self.reference.settle()
        return f"await seal({batch.label})"

    def _seal(self, which: int, *_: int) -> str | None:
        batch = _pick([one for one in self.reference.batches if not one.is_sealed], which)
        return None if batch is None else self._seal_one(batch)

    # --- repairs -----------------------------------------------------------------------------------------------------

    def _mend(self, *_: int) -> str | None:
        if self.reference.is_mended:
            return None
        self.reference.is_mended = True
        return "mend()"

    def _mending(self, much: int) -> str:
        """Most often, the cause of a failure is gone when work is done again."""
        return "mend()\n" if much and self._mend() else ""

    def _ended(self, which: int, *states: str) -> str | None:
        """The name of a run that is in one of these states, and that has its place itself."""
        return _pick([name for name, one in self.runs.items() if one.state in states and one.heir is None], which)

    def _retry(self, which: int, much: int, *_: int) -> str | None:
        name = self._ended(which, "failed")
        if name is None or self.runs[name].kind in ("once", "latest", "follow"):  # another may have its unique place
            return None
        self.reference.retry(self.runs[name])
        return f"{self._mending(much)}await r.runs.retry({name}.id)"

    def _replay(self, which: int, much: int, *_: int) -> str | None:
        name = self._ended(which, "failed")
        if name is None:
            return None
        old = self.runs[name]
        kind = old.kind if old.kind in ("slow", "fragile") else "work"  # replays are not unique
        self.reference.replace(old, Run(label=old.label, kind=kind, is_bad=old.is_bad, at=self.reference.now))
        return f"{self._mending(much)}await {name}.replay()"

    def _again(self, which: int, much: int, *_: int) -> str | None:
        """Dispatch once more with the key of a run that has failed."""
        failed = [name for name in self._keys if self.runs[name].last.state in ("failed", "canceled")]
        name = _pick(failed, which)
        if name is None:
            return None
        old = self.runs[name]
        self.reference.replace(old, Run(label=old.label, is_bad=old.is_bad, at=self.reference.now))
        return f"{self._mending(much)}await {self._keys[name]}"

    def _cancel(self, which: int, *_: int) -> str | None:
        name = self._ended(which, "due", "waits")
        if name is None:
            return None
        self.reference.cancel(self.runs[name])
        return f"await {name}.cancel()"

    def _cancel_batch(self, which: int, *_: int) -> str | None:
        batch = _pick([one for one in self.reference.batches if not one.has_ended], which)
        if batch is None:
            return None
        self.reference.cancel_batch(batch)
        return f"await r.batches.cancel({batch.label}.id)"

    def _retry_batch(self, which: int, much: int, *_: int) -> str | None:
        batch = _pick([one for one in self.reference.batches if one.has_ended and not one.is_canceled], which)
        if batch is None or any(isinstance(one, Batch) for one in batch.places):
            return None
        failed = [one.last for one in batch.places if isinstance(one, Run) and one.last.state in ("failed", "canceled")]
        if not failed:
            return None
        for run in failed:
            self.reference.retry(run)
        return f"{self._mending(much)}await r.batches.retry({batch.label}.id)"

    # --- time --------------------------------------------------------------------------------------------------------

    def _time(self, much: int, *_: int) -> str:
        self.reference.advance(SECONDS[much])
        return f"await clock.advance({SECONDS[much]})"

    def _days(self, much: int, *given: int) -> str:
        """So much time passes that what has succeeded is deleted."""
        if much < 4 or self.reference.schedules:  # these take a while
            return self._time(much, *given)
        self.reference.advance(8 * 86400)
        self.runs = {name: one for name, one in self.runs.items() if one.state != "succeeded"}
        return "await clock.advance(days=8)"

    def _restart(self, *_: int) -> str | None:
        """A deployment. Batches are filled within it."""
        if not self._may_restart or any(not batch.is_sealed for batch in self.reference.batches):
            return None
        return "await r.close()\nawait r.open()"

    def _lose(self, *given: int) -> str:
        """The looks for waiting runs fail, as they do when the database is away for a moment."""
        return f"lose()\n{self._chain(*given)}"

    def _kill(self, which: int, *given: int) -> str:
        """Another worker takes what becomes due, and is killed."""
        write: Callable[..., str | None] = (self._run, self._once, self._chain, self._load, self._open, self._follow)[
            which
        ]
        return f"await kill()\n{write(*given, 0) or self._run(*given, 0)}"


def _pick(items: Sequence[T], number: int) -> T | None:
    return items[number % len(items)] if items else None


def readable(lines: Sequence[str], note: str) -> str:
    """The program with what is wrong after its last line."""
    body = "\n".join(lines).replace("\n", "\n    ")
    return f"async def program(r, clock):\n    {body}\n    # {note}"
