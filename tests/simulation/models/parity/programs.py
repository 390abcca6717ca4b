"""Generate a short program, as readable Python, from a seed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from random import Random
from typing import NamedTuple, TypeAlias

from tests.simulation.models.parity.application import DEFERRED, DURABLE, JOBS, REPLACING

THEMES = (
    ("add", "remove"),
    ("add", "update", "remove", "post"),
    ("latest_digest", "remove"),
    ("digest", "inbox"),
    ("digest",),
    ("latest_digest",),
    ("queued", "plain"),
    ("latest",),
    ("debounced",),
    ("active", "active_raise", "active_replace", "queued_raise"),
    ("identical", "throttled", "plain"),
    tuple(job for job in JOBS if job != "dependent"),
)
"""The jobs that one program uses. With few jobs, more dispatches conflict."""
WORKER_PHASES = ([True], [False, True], [False, True], [True, False, True])


class Tx(Enum):
    """The transactions in which a step's lines are performed, if the variant uses `tx=`."""

    SEPARATE = "session_per_line"
    SESSION = "session"
    RAW = "raw_connection"
    """An asyncpg connection, whose commit the runtime does not observe. Elsewhere, a session."""


class Line(NamedTuple):
    """An expression to await, and the variable for the handle that it returns."""

    code: str
    variable: str = ""
    target: str = ""
    """The variable of the run that an operation changes."""

    def __str__(self) -> str:
        return f"{self.variable} = await {self.code}" if self.variable else f"await {self.code}"


@dataclass(frozen=True)
class Step:
    """Lines that take effect together. Without a worker, one second passes after each step."""

    lines: Sequence[Line]
    has_worker: bool
    tx: Tx | None = None


Program: TypeAlias = Sequence[Step]


def generate(seed: int) -> Program:
    return list(_Writer(Random(seed)).steps())


def format_program(program: Program) -> str:
    lines: list[str] = []
    has_worker = None
    for step in program:
        if step.has_worker != has_worker:
            has_worker = step.has_worker
            lines.append("# With a worker" if has_worker else "# Without a worker")
        if step.tx:
            lines += [f"async with {step.tx.value}() as tx:", *(f"    {line}" for line in step.lines)]
        else:
            lines += map(str, step.lines)
    return "\n".join(lines)


def list_reductions(program: Program) -> Iterator[Program]:
    """Yield the programs that have one line fewer, starting with the last line."""
    for index, step in reversed(list(enumerate(program))):
        for position in reversed(range(len(step.lines))):
            lines = [*step.lines[:position], *step.lines[position + 1 :]]
            rest = [replace(step, lines=lines)] if lines else []
            yield [*program[:index], *rest, *program[index + 1 :]]


class _Writer:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._theme = random.choice(THEMES)
        self._tx = random.choice(list(Tx))
        self._labels = iter("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")
        self._jobs: dict[str, str] = {}
        """The job of each variable."""
        self._dispatches: list[Line] = []

    def steps(self) -> Iterator[Step]:
        phases = self._random.choice(WORKER_PHASES)
        for has_worker in phases:
            for _ in range(self._random.randint(4, 8) // len(phases) + (not has_worker)):
                yield self._step(has_worker)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _pick_tx(self) -> Tx:
        return self._tx if self._chance(0.7) else self._random.choice(list(Tx))

    def _step(self, has_worker: bool) -> Step:
        if not self._jobs or self._chance(0.5):
            return Step(list(self._writes()), has_worker, self._pick_tx())
        # Allowed ("Order"): a link that belongs to an order races with the other runs that are due.
        if has_worker and self._chance(0.1):
            return Step([self._chain("plain", self._random.choice(self._theme))], has_worker, self._pick_tx())
        choices = [self._operation] * 5 + [self._bulk_operation] * 2 + [self._wait] * 3 + [self._direct, self._batch]
        # Allowed ("Until the merge"): reads show the blocked run, and only a worker is certain to merge it.
        if has_worker:
            choices.append(self._read)
        return Step([self._random.choice(choices)()], has_worker)

    # --- dispatches and messages -------------------------------------------------------------------------------------

    def _writes(self) -> Iterator[Line]:
        for _ in range(self._random.choice([1, 2, 3, 3])):
            line = self._write()
            yield line
            if self._jobs.get(line.variable) in DURABLE and self._chance(0.6):
                yield self._send(line.variable, "tx=tx")

    def _write(self) -> Line:
        job = self._random.choice(self._theme)
        if self._recipients and self._chance(0.2):
            return self._send(self._random.choice(self._recipients), "tx=tx")
        if self._dispatches and self._chance(0.12):
            earlier = self._random.choice(self._dispatches)
            return Line(earlier.code, self._declare(self._jobs[earlier.variable]))
        if self._jobs and self._chance(0.08):
            dependency = self._pick()
            label = self._declare("dependent")
            return Line(f'dependent.options(after={dependency}, tx=tx).dispatch("{label}", 0)', label)
        if self._chance(0.08):
            return self._chain(job, "dependent")
        label = self._declare(job)
        if self._chance(0.08):
            envelopes = f"{self._call(job, 'envelope', label + '1')}, {self._call(job, 'envelope', label + '2')}"
            return Line(f"dispatch_many({envelopes}, tx=tx)", label)
        self._dispatches.append(Line(self._call(job, "dispatch", label, "tx=tx"), label))
        return self._dispatches[-1]

    def _direct(self) -> Line:
        """Dispatch without `tx=` in every variant, or send a message that way."""
        if self._recipients and self._chance(0.5):
            return self._send(self._random.choice(self._recipients))
        job = self._random.choice(self._theme)
        label = self._declare(job)
        return Line(self._call(job, "dispatch", label), label)

    def _chain(self, first: str, second: str) -> Line:
        label = self._declare(second)
        head = self._call(first, "step", label + "1")
        return Line(f'aj.chain({head}, {second}.step("{label}2", 0, 0)).dispatch(tx=tx)', label)

    def _batch(self) -> Line:
        first, second = self._random.choices(self._theme, k=2)
        label = self._declare(second)
        members = f"{self._call(first, 'envelope', label + '1')}, {self._call(second, 'envelope', label + '2')}"
        return Line(f'fill_batch({members}, then=dependent.envelope("{label}3", 0))', label)

    @property
    def _recipients(self) -> list[str]:
        return [name for name, job in self._jobs.items() if job in DURABLE]

    def _send(self, recipient: str, *options: str) -> Line:
        target = 'inbox.key("shared")' if self._jobs[recipient] == "inbox" and self._chance(0.3) else f"{recipient}.id"
        arguments = [target, '"note"', f'"{next(self._labels)}"', *options]
        if self._chance(0.3):
            arguments.append('key="once"')
        return Line(f"runs.send({', '.join(arguments)})")

    def _call(self, job: str, method: str, label: str, *required_options: str) -> str:
        options = list(required_options)
        if self._chance(0.4):
            options.append(f"delay={self._random.choice([2.5, 6.5, 20.5])}")
        if self._chance(0.15):
            options.append('tenant="acme"')
        if job not in REPLACING and self._chance(0.2):
            # Allowed ("Idempotency key"): another payload would conflict with a key that is stored until the merge.
            options.append(f'idempotency_key="{label if job in DEFERRED else "shared"}"')
        configured = f"{job}.options({', '.join(options)})" if options else job
        fails = self._random.choice(["", "", "", "", ", fails=1", ", fails=2"])
        return f'{configured}.{method}("{label}", {int(self._chance(0.15))}{fails})'

    def _declare(self, job: str) -> str:
        label = next(self._labels)
        self._jobs[label] = job
        return label

    def _pick(self) -> str:
        """Pick a variable, preferably a recent one."""
        variables = list(self._jobs)
        return self._random.choice([*variables, *variables[-2:]])

    # --- operations --------------------------------------------------------------------------------------------------

    def _operation(self) -> Line:
        run = self._pick()
        name = self._random.choice(["cancel", "cancel", "retry", "retry", "replay", "reschedule", "delete"])
        if name == "replay":
            return Line(f"runs.replay({run}.id)", self._declare(self._jobs[run]), target=run)
        if name == "reschedule":
            return Line(f"runs.reschedule({run}.id, {self._time()})", target=run)
        return Line(f"runs.{name}({run}.id)", target=run)

    def _bulk_operation(self) -> Line:
        criterion = self._random.choice(["everything=True", 'tenant="acme"', f'job="{self._jobs[self._pick()]}"'])
        calls = [
            f"cancel_many({criterion})",
            f'retry_many({criterion}, state=["dead_lettered", "canceled"])',
            f'replay_many({criterion}, state=["dead_lettered", "canceled"])',
            f'reschedule_many({criterion}, state="scheduled", run_at={self._time()})',
            f"delete_many({criterion})",
            f'delete_many({criterion}, state=["scheduled", "queued"])',
        ]
        return Line(f"runs.{self._random.choice(calls)}")

    def _time(self) -> str:
        return f"from_now({self._random.choice([0, 4.2, 15.2])})"

    def _wait(self) -> Line:
        return Line(f"clock.advance({self._random.choice([1, 4, 10, 25])})")

    def _read(self) -> Line:
        return Line(f"read({self._pick()}.id)")
