"""The results of the fault checker, their JSON file, and the targets for actorjobs."""

from __future__ import annotations

import json
from collections.abc import Callable, Container
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.faults.analysis import Outcome
from benchmarks.faults.presets import SYSTEMS
from benchmarks.systems import ACTORJOBS


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One run of one cell. It has either an outcome or an error."""

    fault: str
    system: str
    run: int
    commit: str = "unknown"
    outcome: Outcome | None
    error: str | None = None
    worker_exits: int = 0
    """Exits of a worker's main process that the driver did not cause."""
    outage_seconds: float | None = None
    load: float = 0.0
    """The five-minute load average at the end of the round."""


@dataclass(slots=True, kw_only=True)
class Results:
    """All results, with the details needed to interpret them."""

    started_at: str
    machine: dict[str, Any]
    systems: dict[str, dict[str, Any]]
    """The label, versions, worker command and settings of each system."""
    servers: dict[str, str] = field(default_factory=dict)
    cells: list[Result] = field(default_factory=list)

    def select(self, fault: str, system: str) -> list[Result]:
        cells = [cell for cell in self.cells if (cell.fault, cell.system) == (fault, system)]
        return sorted(cells, key=lambda cell: cell.run)

    def inherit(self, earlier: Results, faults: Container[str]) -> None:
        """Keep the earlier cells, except those of this session's systems under `faults`."""
        self.cells += [cell for cell in earlier.cells if cell.system not in self.systems or cell.fault not in faults]
        self.servers = earlier.servers | self.servers
        systems = earlier.systems | self.systems
        self.systems = {name: systems[name] for name in SYSTEMS if name in systems}

    def save(self, path: Path) -> None:
        temporary = path.with_name(f"{path.name}.new")
        temporary.write_text(json.dumps(asdict(self), indent=1) + "\n", encoding="utf-8")
        temporary.replace(path)

    @classmethod
    def load(cls, path: Path) -> Results:
        """Read a file that `save` wrote.

        Raises:
            ValueError: The file does not contain results.
        """
        try:
            data = json.loads(path.read_text(encoding="utf-8"))
            cells = [
                Result(**cell | {"outcome": cell["outcome"] and Outcome(**cell["outcome"])}) for cell in data["cells"]
            ]
            return cls(**data | {"cells": cells})
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"Expected a file that --output wrote, got {str(path)!r} ({error!r}).") from error


@dataclass(frozen=True, slots=True)
class Target:
    """A requirement that actorjobs must meet in every run of a cell."""

    description: str
    fault: str
    system: str
    check: Callable[[Outcome, Result], bool]

    def holds(self, results: Results) -> bool | None:
        """Return whether every run met the target safely, or `None` if the cell was not run."""
        cells = results.select(self.fault, self.system)
        if not cells:
            return None
        return all(
            cell.outcome is not None
            and cell.outcome.lost == cell.outcome.overlapping == 0
            and self.check(cell.outcome, cell)
            for cell in cells
        )


def _resumes_within(seconds: float, outcome: Outcome, _: Result) -> bool:
    return outcome.resume_seconds is not None and outcome.resume_seconds <= seconds


def _contains_poison(outcome: Outcome, cell: Result) -> bool:
    has_stopped = outcome.poison_crashes > 0 and not outcome.is_poison_active
    return has_stopped and cell.worker_exits <= 3 and outcome.max_interruptions <= 2


def _survives_outage(outcome: Outcome, _: Result) -> bool:
    # The scenario always leaves jobs waiting, so `None` means that their start was not measured.
    starts_quickly = outcome.latest_start_seconds is not None and outcome.latest_start_seconds <= 10
    return starts_quickly and outcome.interrupted == outcome.duplicated == 0


def _accepts_once(outcome: Outcome, _: Result) -> bool:
    return outcome.failed_dispatches == outcome.duplicated == 0


TARGETS = (
    Target("With `lease=3`, runs resume within 5 s of SIGKILL", "kill", "actorjobs-lease", partial(_resumes_within, 5)),
    Target("With a restart, runs resume within 10 s of SIGKILL", "restart", "actorjobs", partial(_resumes_within, 10)),
    Target("After SIGTERM, runs resume within 20 s of SIGKILL", "term", "actorjobs", partial(_resumes_within, 20)),
    Target(
        "A poison job kills at most 3 workers before its delay, and interrupts no healthy run more than twice",
        "poison",
        "actorjobs",
        _contains_poison,
    ),
    Target(
        'With `on_lease_loss="continue"`, an outage cancels and repeats nothing, and waiting runs start within 10 s',
        "database-long",
        "actorjobs-continue",
        _survives_outage,
    ),
    Target(
        "With `dispatch_timeout=30`, a database restart causes no failed dispatch and no duplicate",
        "database",
        "actorjobs-wait",
        _accepts_once,
    ),
)


def has_failed(results: Results) -> bool:
    """Return whether a cell was not measured, or actorjobs broke a guarantee or missed a target."""
    return any(map(_is_failure, results.cells)) or any(target.holds(results) is False for target in TARGETS)


def _is_failure(cell: Result) -> bool:
    if cell.outcome is None:
        return True
    if not cell.system.startswith(ACTORJOBS):
        return False
    system = SYSTEMS[cell.system]
    may_overlap = (
        cell.fault == "freeze"  # A frozen worker cannot cancel its handlers in time.
        or (cell.fault == "partition" and system.is_sync)  # A thread cannot be stopped.
        or system.options.get("on_lease_loss") == "continue"
    )
    return cell.outcome.lost > 0 or (cell.outcome.overlapping > 0 and not may_overlap)
