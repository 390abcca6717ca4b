"""Render the results as Markdown tables."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence

from benchmarks.faults.analysis import Outcome
from benchmarks.faults.results import TARGETS, Result, Results
from benchmarks.harness.plan import ROOT
from benchmarks.reporting.report import table
from benchmarks.systems import ACTORJOBS

RESULTS_PAGE = ROOT / "benchmarks" / "fault-tolerance.md"
SUMMARY_PAGE = ROOT / "docs" / "explanation" / "fault-tolerance.md"

_Column = tuple[str, Callable[[Outcome, Result], object]]


def _seconds(value: float | None, missing: str = "-") -> str:
    return missing if value is None else f"{value:.1f}"


_ACCEPTED: _Column = ("Accepted", lambda outcome, _: outcome.accepted)
_LOST: _Column = ("Lost", lambda outcome, _: outcome.lost)
_DUPLICATED: _Column = ("Duplicated", lambda outcome, _: outcome.duplicated)
_OVERLAPPING: _Column = ("Overlapping", lambda outcome, _: outcome.overlapping)
_INTERRUPTED: _Column = ("Interrupted", lambda outcome, _: outcome.interrupted)
_LATE: _Column = ("Late", lambda outcome, _: outcome.late)
_SAFETY = (_LOST, _DUPLICATED, _OVERLAPPING)
_WORKER_FAULT: tuple[_Column, ...] = (
    ("Resume (s)", lambda outcome, _: _seconds(outcome.resume_seconds, "never")),
    *_SAFETY,
    _INTERRUPTED,
    _LATE,
)
_OUTAGE: tuple[_Column, ...] = (
    ("Outage (s)", lambda _, cell: _seconds(cell.outage_seconds)),
    ("Failed dispatches", lambda outcome, _: outcome.failed_dispatches),
    ("Longest dispatch (s)", lambda outcome, _: _seconds(outcome.longest_dispatch_seconds)),
    *_SAFETY,
    _INTERRUPTED,
    ("Latest start (s)", lambda outcome, _: _seconds(outcome.latest_start_seconds)),
    ("Resume (s)", lambda outcome, _: _seconds(outcome.resume_seconds)),
)
_POISON: tuple[_Column, ...] = (
    ("Crashes", lambda outcome, _: f"{outcome.poison_crashes}{'+' if outcome.is_poison_active else ''}"),
    ("Worker exits", lambda _, cell: cell.worker_exits),
    _INTERRUPTED,
    ("Most per job", lambda outcome, _: outcome.max_interruptions),
    _LATE,
    ("Longest delay (s)", lambda outcome, _: _seconds(outcome.max_delay_seconds)),
    ("Unfinished", lambda outcome, _: outcome.lost),
    _DUPLICATED,
    _OVERLAPPING,
)
_COLUMNS = {
    "kill": _WORKER_FAULT,
    "restart": _WORKER_FAULT,
    "term": _WORKER_FAULT,
    "freeze": _WORKER_FAULT,
    "partition": _WORKER_FAULT,
    "broker": _OUTAGE,
    "database": _OUTAGE,
    "database-long": _OUTAGE,
    "database-outlasted": _OUTAGE,
    "poison": _POISON,
    "wipe": (_ACCEPTED, _LOST, _DUPLICATED),
}


def render(results: Results) -> str:
    return "\n\n".join(f"### {title}\n\n{body}" for title, body in render_sections(results).items())


def render_sections(results: Results) -> dict[str, str]:
    """Return the Markdown of each section, keyed by its title."""
    measured = {cell.fault for cell in results.cells}
    sections = {"setup": _describe_setup(results)}
    sections |= {fault: _fault_table(results, fault) for fault in _COLUMNS if fault in measured}
    sections["targets"] = _targets_table(results)
    errors = [f"- {cell.fault}, {cell.system}, run {cell.run}: {cell.error}" for cell in results.cells if cell.error]
    return sections | ({"errors": "\n".join(errors)} if errors else {})


def update_page(page: str, results: Results) -> str:
    """Replace the text between each `<!-- table: NAME -->` and the next `<!-- end of table -->`."""
    sections = render_sections(results)
    return re.sub(
        r"(<!-- table: (\S+) -->\n).*?(<!-- end of table -->)",
        lambda match: f"{match[1]}\n{sections.get(match[2], 'Not measured.')}\n\n{match[3]}",
        page,
        flags=re.DOTALL,
    )


def update_summary(page: str, results: Results) -> str:
    """Replace the measured cells in the actorjobs column of the page's summary."""

    def span(fault: str, field: str, variant: str = "") -> str:
        outcomes = [cell.outcome for cell in results.select(fault, ACTORJOBS + variant)]
        return _format_range([None if outcome is None else getattr(outcome, field) for outcome in outcomes])

    cells = {
        "Jobs resume after a worker is killed": (
            f"{span('restart', 'resume_seconds')} s if it restarts, otherwise {span('kill', 'resume_seconds')} s "
            f"({span('kill', 'resume_seconds', '-lease')} s with `lease=3`)"
        ),
        "Jobs that overlap in a network partition": (
            f"{span('partition', 'overlapping')} with `async def`, "
            f"{span('partition', 'overlapping', '-sync')} with `def` in a thread"
        ),
        "Jobs lost when the broker is wiped": f"{span('wipe', 'lost')} of {span('wipe', 'accepted')}",
    }
    for title, text in cells.items():
        page, count = re.subn(rf"(?<=\| {title} \| )[^|]*", f"{text} ", page)
        if count != 1:
            raise ValueError(f"Expected one row {title!r} in the summary, got {count}. Update `update_summary`.")
    return page


def _format_range(values: Sequence[float | None]) -> str:
    numbers = sorted({round(value) for value in values if value is not None})
    if not numbers or None in values:
        return "?"
    return str(numbers[0]) if len(numbers) == 1 else f"{numbers[0]} to {numbers[-1]}"


def _describe_setup(results: Results) -> str:
    loads = [cell.load for cell in results.cells] or [0.0]
    commits = " and ".join(sorted({cell.commit for cell in results.cells if cell.system.startswith(ACTORJOBS)})) or "-"
    servers = ", ".join(f"{name} {version}" for name, version in sorted(results.servers.items()))
    rows = [
        [
            system["label"],
            ", ".join(f"{name} {version}" for name, version in system["versions"].items()),
            ", ".join(f"`{name}={json.dumps(value)}`" for name, value in system["settings"].items()) or "Defaults",
        ]
        for system in results.systems.values()
    ]
    return (
        f"Last measured on {results.started_at[:10]} with actorjobs at commit {commits}.\n"
        f"Versions: Python {results.machine['python']}, {servers}.\n"
        f"The machine had {results.machine['cores']} cores and a load average of "
        f"{min(loads):.0f} to {max(loads):.0f}.\n\n{table(['System', 'Versions', 'Settings'], rows)}"
    )


def _fault_table(results: Results, fault: str) -> str:
    rows = []
    for name, system in results.systems.items():
        if cells := results.select(fault, name):
            values = [
                _join("error" if cell.outcome is None else read(cell.outcome, cell) for cell in cells)
                for _, read in _COLUMNS[fault]
            ]
            rows.append([system["label"], *values])
    return table(["System", *(header for header, _ in _COLUMNS[fault])], rows)


def _targets_table(results: Results) -> str:
    verdicts = {True: "Yes", False: "**No**", None: "Not run"}
    return table(["Target", "Holds"], ([target.description, verdicts[target.holds(results)]] for target in TARGETS))


def _join(values: Iterable[object]) -> str:
    """List the value of each run, or a single value if all runs agree."""
    texts = [str(value) for value in values]
    return texts[0] if len(set(texts)) == 1 else ", ".join(texts)
