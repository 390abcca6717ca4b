"""Data exchanged between the driver and its child processes.

Peers import this module too, so it must use only the standard library.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
"""The project root, which is the working directory of the measured processes."""

DIRECTORY = ROOT / ".bench"
"""The directory for peer environments, running trials and bytecode."""

VARIABLE = "BENCHMARK_PLAN"
IN_FLIGHT = 200
CONCURRENCY = 100
_SEED = 7


def bare_environment() -> dict[str, str]:
    """Return the environment for measured processes.

    It omits the host's `ACTORJOBS_*` settings and caches bytecode, as an installed
    package would.
    """
    unwanted = ("ACTORJOBS_", "PYTHONDONTWRITEBYTECODE")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(unwanted)}
    return kept | {"PYTHONPYCACHEPREFIX": str(DIRECTORY / "compiled")}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The configuration of a trial, passed to child processes as JSON in `VARIABLE`."""

    directory: str
    """The directory in which handlers record their runs."""
    name: str
    """The prefix of everything that the trial creates on a shared server: [a-z0-9-]."""
    store: str | None
    """The URL of the trial's dedicated database."""
    broker: str | None
    concurrency: int
    queues: int = 0
    """The number of extra queues to declare. Only `benchmarks.growth` sets it."""
    is_traced: bool = False
    has_session: bool = False
    has_tenant: bool = False
    has_limit: bool = False

    def environment(self) -> dict[str, str]:
        return {VARIABLE: json.dumps(asdict(self))}

    @classmethod
    def current(cls) -> Plan:
        """Return the plan that this process was started with."""
        return cls(**json.loads(os.environ[VARIABLE]))

    @property
    def server(self) -> str:
        """The broker URL. Raises `RuntimeError` if the plan has none."""
        if self.broker is None:
            raise RuntimeError("This system requires a broker.")
        return self.broker

    @property
    def database(self) -> str:
        """The database URL. Raises `RuntimeError` if the plan has none."""
        if self.store is None:
            raise RuntimeError("This system requires a database.")
        return self.store


@dataclass(frozen=True, slots=True)
class Message:
    """A run to dispatch. `due_at` is its intended start time on the monotonic clock."""

    job: str
    index: int
    due_at: float
    delay: float | None = None
    """The delay in seconds, or `None` to start immediately."""

    @property
    def arguments(self) -> dict[str, Any]:
        """The job's arguments, which include an email and a title (about 100 bytes)."""
        payload: dict[str, Any] = {
            "email": f"user{self.index:06d}@example.org",
            "title": f"Welcome to the newsletter, subscriber {self.index:06d}",
        }
        if self.job == "latency":
            payload["due_at"] = self.due_at
        elif self.job == "retry":
            payload["index"] = self.index
        return payload


@dataclass(frozen=True, slots=True, kw_only=True)
class ProduceRequest:
    """The runs that a producer should dispatch, and how."""

    job: str
    count: int
    in_flight: int = IN_FLIGHT
    bulk: int = 0
    """The number of runs per bulk call, or 0 to dispatch individually."""
    per_second: float = 0.0
    """The dispatch rate, or 0 for no limit."""
    pauses: tuple[float, ...] = ()
    """The idle seconds before each of the last runs, instead of `per_second`."""
    delays: tuple[float, float] | None = None
    """The range of delays in seconds, sampled uniformly with a fixed seed."""

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> ProduceRequest:
        return cls(**json.loads(text))

    def messages(self) -> Iterator[Message]:
        """Yield messages lazily, so that `due_at` is relative to the actual dispatch."""
        random = Random(_SEED)
        for index in range(self.count):
            delay = None if self.delays is None else random.uniform(*self.delays)
            yield Message(self.job, index, time.monotonic() + (delay or 0.0), delay)


@dataclass(frozen=True, slots=True)
class Produced:
    """A producer's monotonic start and end times, and the CPU seconds it used."""

    started_at: float
    ended_at: float
    cpu: float

    @property
    def seconds(self) -> float:
        return self.ended_at - self.started_at
