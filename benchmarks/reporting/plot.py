"""Draw the README's chart for `python -m benchmarks.peers --write`.

The chart shows the end-to-end rate of the `noop` workload and the data that each system
retains. Systems that put each job on disk are grouped apart from those that don't. It is
plain SVG in the dashboard's colors, with light and dark themes.
"""

from __future__ import annotations

from collections.abc import Iterator
from xml.sax.saxutils import escape

from benchmarks.harness.presets import find_system
from benchmarks.reporting.report import Report

METRIC = "end to end/s"
WIDTH = 860
_RETAINS_X = 256
_BARS_X = 456
_VALUE_WIDTH = 60
_ROW_HEIGHT = 26
_HEADER_HEIGHT = 62
_FOOTER_HEIGHT = 34

_GROUPS = {
    True: "A dispatch waits until the job is on disk",
    False: "The job stays in memory, or is not confirmed",
}

_STYLE = """
  .background { fill: #ffffff; }
  text { font: 13px system-ui, sans-serif; fill: #16191b; }
  .title { font-size: 15px; font-weight: 600; }
  .group { font-weight: 600; }
  .muted { fill: #5b6165; }
  .actorjobs { fill: #2f6f5e; } .peer { fill: #7d858c; }
  @media (prefers-color-scheme: dark) {
    .background { fill: #15181b; }
    text { fill: #eceff1; }
    .muted { fill: #9aa3ab; }
    .actorjobs { fill: #3b9a6d; }
  }
"""
"""The chart has its own background, since the page's theme may differ from the system's."""


def chart(report: Report) -> str:
    """Return the SVG, with the fastest system of each group first."""
    medians = {name: report.median(name, "noop", METRIC) for name in report.systems("noop")}
    measured = sorted(((rate, name) for name, rate in medians.items() if rate), reverse=True)
    if not measured:
        raise ValueError("Cannot draw the chart: the report has no results for the noop workload.")
    rows: list[str] = []
    y = _HEADER_HEIGHT
    for is_durable, heading in _GROUPS.items():
        group = [(rate, name) for rate, name in measured if _is_durable(name) is is_durable]
        if group:
            rows.append(f'<text class="group" x="16" y="{y + 17}">{heading}</text>')
            y += _ROW_HEIGHT
        for rate, name in group:
            rows += _row(y, name, rate, rate / measured[0][0])
            y += _ROW_HEIGHT
    height = y + _FOOTER_HEIGHT
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" aria-labelledby="title">',
        f"<style>{_STYLE}</style>",
        f'<rect class="background" width="{WIDTH}" height="{height}" rx="10"/>',
        '<text id="title" class="title" x="16" y="28">End-to-end throughput (empty jobs per second)</text>',
        f'<text class="muted" x="{_RETAINS_X}" y="{_HEADER_HEIGHT - 8}">Data retained</text>',
        *rows,
    ]
    lines += [f'<text class="muted" x="16" y="{height - 12}">{escape(_caption(report))}</text>', "</svg>"]
    return "\n".join(lines) + "\n"


def _is_durable(name: str) -> bool:
    system = find_system(name)
    return system is None or system.is_durable


def _row(y: int, name: str, rate: float, share: float) -> Iterator[str]:
    system = find_system(name)
    width = share * (WIDTH - _BARS_X - _VALUE_WIDTH)
    yield f'<text x="28" y="{y + 17}">{escape(name)}</text>'
    yield f'<text class="muted" x="{_RETAINS_X}" y="{y + 17}">{escape(system.retains if system else "")}</text>'
    kind = "actorjobs" if system and system.is_actorjobs else "peer"
    yield f'<rect class="{kind}" x="{_BARS_X}" y="{y + 4}" width="{width:.1f}" height="18" rx="3"/>'
    yield f'<text x="{_BARS_X + width + 8:.1f}" y="{y + 17}">{rate:,.0f}</text>'


def _caption(report: Report) -> str:
    machine = report.machine
    repeats = report.repeat_count("noop")
    return f"{report.when}, {machine['cores']} cores, Python {machine['python']}, median of {repeats} trials"
