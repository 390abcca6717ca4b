"""Store results as JSON, and render them as tables of medians and ratios."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from benchmarks.harness.presets import find_system
from benchmarks.harness.workloads import WORKLOADS, Metric, Results

EQUAL_FACTOR = 1.25
MAX_METRICS = 4
"""The number of metrics that fit in a table on GitHub without scrolling."""
NOTE = (
    "Each value is the median of {repeats} alternating trials, and † marks trials that differ by 25% or more. "
    "Differences under 25% count as equal."
)
SINGLE_NOTE = "Each value comes from a single trial. Differences under 25% count as equal."
RATIOS = "A ratio in parentheses divides a system's result by the result for actorjobs on the same servers."
_NONE = "-"


@dataclass(frozen=True, slots=True)
class Measurement:
    """One repeat of a workload on a system. A failed repeat has an error and no figures."""

    system: str
    workload: str
    repeat: int
    figures: Results
    error: str | None = None


@dataclass(slots=True)
class Report:
    """The results of one benchmark session."""

    when: str
    machine: dict[str, Any]
    repeats: int
    measured: list[Measurement] = field(default_factory=list[Measurement])
    skipped: dict[str, str] = field(default_factory=dict[str, str])
    """The reason for each skipped system, keyed by name."""
    versions: dict[str, str] = field(default_factory=dict[str, str])
    round_trip_ms: float = 0.0

    def to_json(self) -> str:
        return json.dumps(asdict(self), indent=1) + "\n"

    @classmethod
    def from_json(cls, text: str) -> Report:
        stored = json.loads(text)
        measured = [Measurement(**fields) for fields in stored.pop("measured")]
        return cls(**stored, measured=measured)

    @classmethod
    def load(cls, *paths: Path) -> Report:
        """Load and merge reports, renumbering the repeats so that those of each system stay distinct."""
        reports = [cls.from_json(path.read_text(encoding="utf-8")) for path in paths]
        if len({report.round_trip_ms for report in reports}) > 1:
            raise ValueError("Expected reports with the same round trip, got several. Load them separately.")
        merged = reports[0]
        for report in reports[1:]:
            before = {(trial.workload, trial.system): merged.repeat_count(trial.workload) for trial in merged.measured}
            merged.measured += [
                replace(trial, repeat=trial.repeat + before.get((trial.workload, trial.system), 0))
                for trial in report.measured
            ]
            merged.skipped = {**report.skipped, **merged.skipped}
            merged.versions |= report.versions
            merged.when = f"{merged.when.partition(' to ')[0]} to {report.when}"
        return merged

    def repeat_count(self, workload: str) -> int:
        return max((trial.repeat for trial in self.measured if trial.workload == workload), default=0)

    def systems(self, workload: str) -> list[str]:
        """Return the systems that ran this workload, in order of first appearance."""
        return list(dict.fromkeys(trial.system for trial in self.measured if trial.workload == workload))

    @property
    def repeat_range(self) -> str:
        """The number of repeats, such as "3", or "3 to 9" for a merged report."""
        counts = {self.repeat_count(name) for name in self.workloads()} or {self.repeats}
        return f"{min(counts)}" if len(counts) == 1 else f"{min(counts)} to {max(counts)}"

    def workloads(self) -> list[str]:
        return list(dict.fromkeys(trial.workload for trial in self.measured))

    def values(self, system: str, workload: str, metric: str) -> list[float]:
        """Return the metric's value from each successful repeat."""
        return [
            trial.figures[metric]
            for trial in self.measured
            if (trial.system, trial.workload) == (system, workload) and metric in trial.figures
        ]

    def median(self, system: str, workload: str, metric: str) -> float | None:
        values = self.values(system, workload, metric)
        return statistics.median(values) if values else None

    def ratio(self, system: str, workload: str, metric: str) -> float | None:
        """Divide a system's median by the median of actorjobs on the same servers.

        The result is `None` for the reference system itself, or if either median is
        missing or not positive. Lateness can be negative.
        """
        preset = find_system(system)
        if preset is None or preset.reference == system:
            return None
        reference = self.median(preset.reference, workload, metric)
        value = self.median(system, workload, metric)
        return value / reference if reference and value and min(reference, value) > 0 else None


def format_values(values: Sequence[float], digits: int) -> str:
    """Format the median, followed by the range if there are several values."""
    if not values:
        return _NONE
    median = f"{statistics.median(values):,.{digits}f}"
    if len(values) == 1:
        return median
    # An en dash marks the range.
    return f"{median} ({min(values):,.{digits}f}–{max(values):,.{digits}f})"  # noqa: RUF001


def format_ratio(ratio: float) -> str:
    if ratio < 0.1:
        text = f"{ratio:.2g}"
    elif ratio < 10:
        text = f"{ratio:.2f}"
    else:
        text = f"{ratio:,.0f}"
    return f"{text}, equal" if 1 / EQUAL_FACTOR < ratio < EQUAL_FACTOR else text


def table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table, with padded columns so that the source is readable."""
    lines = [list(headers), *(list(row) for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headers))]
    padded = [[cell.ljust(width) for cell, width in zip(line, widths, strict=True)] for line in lines]
    rule = ["-" * width for width in widths]
    return "\n".join("| " + " | ".join(line) + " |" for line in [padded[0], rule, *padded[1:]])


def render(report: Report) -> str:
    """Render all workloads, skipped systems and failures as Markdown."""
    note = SINGLE_NOTE if report.repeat_range == "1" else NOTE.format(repeats=report.repeat_range)
    is_compared = _has_comparison(trial.system for trial in report.measured)
    parts = [describe_session(report), f"{note} {RATIOS}" if is_compared else note, _describe_retention(report)]
    for workload in report.workloads():
        name = f"{workload} at {report.round_trip_ms:g} ms" if report.round_trip_ms else workload
        parts += [f"### {name}: {WORKLOADS[workload].title}", *_workload_tables(report, workload)]
    parts += [f"- {line}" for line in _skips_and_failures(report)]
    return "\n\n".join(parts)


def describe_session(report: Report) -> str:
    machine = report.machine
    processor = machine.get("processor", "unknown")
    versions = ", ".join(f"{name} {version}" for name, version in report.versions.items())
    session = (
        f"Measured: {report.when}. Machine: {machine['cores']} cores ({processor}), Python {machine['python']}, "
        f"{machine['system']}, initial load {machine['load'][0]}."
    )
    if report.round_trip_ms:
        session += f" Added round trip: {report.round_trip_ms:g} ms."
    return f"{session} Versions: {versions}." if versions else session


def _describe_retention(report: Report) -> str:
    systems: dict[str, list[str]] = {}
    for name in dict.fromkeys(trial.system for trial in report.measured):
        if (preset := find_system(name)) is not None:
            systems.setdefault(preset.retains, []).append(name)
    lines = [f"- {retained.capitalize()}: {', '.join(names)}" for retained, names in systems.items()]
    return "\n".join(["What each system retains:", "", *lines])


def _workload_tables(report: Report, workload: str) -> Iterator[str]:
    """Yield one table, or one for the compared metrics and one for the rest if it would be too wide."""
    metrics = WORKLOADS[workload].metrics
    compared = [metric for metric in metrics if metric.is_compared]
    rest = [metric for metric in metrics if not metric.is_compared]
    for columns in [compared, rest] if len(metrics) > MAX_METRICS else [metrics]:
        rows = (
            [system, *(_format_cell(report, system, workload, metric) for metric in columns)]
            for system in report.systems(workload)
        )
        yield table(["system", *(metric.name for metric in columns)], rows)


def _format_cell(report: Report, system: str, workload: str, metric: Metric) -> str:
    values = report.values(system, workload, metric.name)
    if not values:
        return _NONE
    text = f"{statistics.median(values):,.{metric.digits}f}"
    if min(values) != max(values) and max(values) >= min(values) * EQUAL_FACTOR:
        text += "†"
    ratio = report.ratio(system, workload, metric.name) if metric.is_compared else None
    return text if ratio is None else f"{text} ({format_ratio(ratio)})"


def _has_comparison(systems: Iterable[str]) -> bool:
    return any((preset := find_system(name)) is not None and preset.reference != name for name in systems)


def _skips_and_failures(report: Report) -> list[str]:
    skipped = [f"{system}: skipped, {reason}" for system, reason in report.skipped.items()]
    failed = [
        f"{trial.system}, {trial.workload}, repeat {trial.repeat}: failed, {' '.join(trial.error.split())[-400:]}"
        for trial in report.measured
        if trial.error is not None
    ]
    return skipped + failed
