"""The chart of the README, which `python -m benchmarks.peers --write` draws.

Runs per second of the workload noop, end to end, with what each system keeps of a run. Plain SVG, in the colours of the
dashboard, readable on light and on dark ground.
"""

from __future__ import annotations

from collections.abc import Iterator
from xml.sax.saxutils import escape

from benchmarks.reporting.report import Report
from benchmarks.systems import find_system

METRIC = "end to end/s"
WIDTH = 860
_KEEPS_AT = 256
_BARS_AT = 456
_VALUES = 60
_ROW = 26
_HEAD = 62
_FOOT = 34

_STYLE = """
  .ground { fill: #ffffff; }
  text { font: 13px system-ui, sans-serif; fill: #16191b; }
  .title { font-size: 15px; font-weight: 600; }
  .quiet { fill: #5b6165; }
  .ours { fill: #2f6f5e; } .theirs { fill: #7d858c; }
  @media (prefers-color-scheme: dark) {
    .ground { fill: #15181b; }
    text { fill: #eceff1; }
    .quiet { fill: #9aa3ab; }
    .ours { fill: #3b9a6d; }
  }
"""
"""It has a ground of its own: a page may be dark for a reader whose system is not, or the other way round."""


def chart(report: Report) -> str:
    """The SVG, the fastest first; an error for a report without a figure of the workload noop."""
    medians = {name: report.median(name, "noop", METRIC) for name in report.systems("noop")}
    measured = sorted(((rate, name) for name, rate in medians.items() if rate), reverse=True)
    if not measured:
        raise ValueError("nothing to draw: the workload noop was not measured")
    height = _HEAD + len(measured) * _ROW + _FOOT
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" aria-labelledby="title">',
        f"<style>{_STYLE}</style>",
        f'<rect class="ground" width="{WIDTH}" height="{height}" rx="10"/>',
        '<text id="title" class="title" x="16" y="28">Empty jobs per second, from dispatch to end</text>',
        f'<text class="quiet" x="{_KEEPS_AT}" y="{_HEAD - 8}">keeps afterwards</text>',
    ]
    for index, (rate, name) in enumerate(measured):
        lines += _row(_HEAD + index * _ROW, name, rate, rate / measured[0][0])
    lines += [f'<text class="quiet" x="16" y="{height - 12}">{escape(_origin(report))}</text>', "</svg>"]
    return "\n".join(lines) + "\n"


def _row(y: int, name: str, rate: float, share: float) -> Iterator[str]:
    system = find_system(name)
    width = share * (WIDTH - _BARS_AT - _VALUES)
    yield f'<text x="16" y="{y + 17}">{escape(name)}</text>'
    yield f'<text class="quiet" x="{_KEEPS_AT}" y="{y + 17}">{escape(system.keeps if system else "")}</text>'
    kind = "ours" if system and system.is_ours else "theirs"
    yield f'<rect class="{kind}" x="{_BARS_AT}" y="{y + 4}" width="{width:.1f}" height="18" rx="3"/>'
    yield f'<text x="{_BARS_AT + width + 8:.1f}" y="{y + 17}">{rate:,.0f}</text>'


def _origin(report: Report) -> str:
    machine, repeats = report.machine, report.repeats_of("noop")
    return f"{report.when}, {machine['cores']} cores, Python {machine['python']}, medians of {repeats} runs"
