"""Render charts as inline SVG.

Colors come from CSS classes, so the charts work in both themes. All columns of a series
share one path, which keeps the chart of an hour at about 2 kB. Widths are relative and
heights are in pixels. Every chart also has a text alternative.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final

from markupsafe import Markup

MIN_COLUMN_HEIGHT: Final = 1.5
"""The height in pixels that keeps a small nonzero value visible."""

MAX_CELLS: Final = 600

# The hour chart stacks two plots. All sizes are in pixels.
ATTEMPTS_HEIGHT: Final = 116
ANNOTATION_HEIGHT: Final = 16
PLOT_GAP: Final = 22
BACKLOG_HEIGHT: Final = 34
BACKLOG_TOP: Final = ATTEMPTS_HEIGHT + PLOT_GAP
TOTAL_HEIGHT: Final = BACKLOG_TOP + BACKLOG_HEIGHT


def sparkline(succeeded: Sequence[int], failed: Sequence[int], description: str, height: int = 24) -> Markup:
    """Draw a small chart with failures stacked on top of successes."""
    totals = [successes + failures for successes, failures in zip(succeeded, failed, strict=True)]
    maximum = max([*totals, 1])
    plot_height = height - 3
    # A green line along zero would make an outage look healthy.
    line, area = _step_paths([count or None for count in succeeded], plot_height, maximum, 2)
    return Markup(
        '<svg class="bars" role="img" aria-label="{description}" viewBox="0 0 {width} {height}" height="{height}" '
        'preserveAspectRatio="none"><path class="ground" d="M0 {baseline}H{width}"/>'
        '<path class="calm" d="{area}"/><path class="cap" d="{line}"/>'
        '<path class="bad" d="{failed}"/></svg>'
    ).format(
        description=description,
        width=len(succeeded),
        height=height,
        baseline=height - 0.5,
        line=line,
        area=area,
        failed=_columns_path(succeeded, totals, plot_height, maximum, 0.2, 2),
    )


def hour_chart(
    succeeded: Sequence[int],
    failed: Sequence[int],
    waiting: Sequence[int | None],
    labels: Sequence[str],
    description: str,
    annotations: Sequence[tuple[int, str]],
) -> Markup:
    """Draw the finished attempts per minute, with the backlog below on the same time axis.

    `labels` has one time label per minute. Each annotation is `(minute index, text)`.
    `waiting` has `None` for each minute whose backlog is unknown.
    """
    minutes = len(succeeded)
    totals = [successes + failures for successes, failures in zip(succeeded, failed, strict=True)]
    max_attempts = _round_up(max([*totals, 1]))
    max_waiting = _round_up(max(count or 1 for count in waiting))
    line, area = _step_paths(waiting, BACKLOG_HEIGHT, max_waiting, BACKLOG_TOP)
    svg = Markup("")
    half = max_attempts // 2 if max_attempts % 2 == 0 else ""
    for y, text in ((0, max_attempts), (ATTEMPTS_HEIGHT / 2, half), (BACKLOG_TOP, max_waiting)):
        svg += Markup('<line class="grid" x1="0" x2="100%" y1="{0}" y2="{0}"/>').format(y + 0.5)
        svg += Markup('<text x="100%" dx="8" y="{}">{}</text>').format(y + 4, text)
    for index, label in enumerate(labels):
        if label.endswith("0"):
            anchor = "middle" if 1 < index < minutes - 2 else "start"
            svg += Markup('<text x="{:.4g}%" y="{}" text-anchor="{}">{}</text>').format(
                100 * (index + 0.5) / minutes, TOTAL_HEIGHT + 16, anchor, label
            )
    svg += Markup(
        '<svg class="plot" viewBox="0 0 {width} {height}" width="100%" height="{height}" preserveAspectRatio="none">'
        '<rect class="cross" x="-9" width="1" height="{height}"/><path class="calm" d="{succeeded}"/>'
        '<path class="cap" d="{tops}"/><path class="bad" d="{failed}"/>'
        '<path class="wait" d="{area}"/><path class="edge" d="{line}"/></svg>'
    ).format(
        width=minutes,
        height=TOTAL_HEIGHT,
        succeeded=_columns_path([0] * minutes, succeeded, ATTEMPTS_HEIGHT, max_attempts, 0.14),
        tops=_column_tops_path(succeeded, ATTEMPTS_HEIGHT, max_attempts, 0.14),
        failed=_columns_path(succeeded, totals, ATTEMPTS_HEIGHT, max_attempts, 0.14),
        line=line,
        area=area,
    )
    svg += _hatch_gaps(waiting)
    for y in (ATTEMPTS_HEIGHT + 0.5, TOTAL_HEIGHT + 0.5):
        svg += Markup('<line class="ground" x1="0" x2="100%" y1="{0}" y2="{0}"/>').format(y)
    svg += _draw_annotations(annotations, minutes)
    if succeeded[-1]:
        svg += Markup('<circle class="tip" cx="{:.4g}%" cy="{:.4g}" r="3.5"/>').format(
            100 * (minutes - 0.5) / minutes, ATTEMPTS_HEIGHT * (1 - totals[-1] / max_attempts)
        )
    readouts = ["unknown" if count is None else count for count in waiting]
    series = (" ".join(map(str, values)) for values in (labels, succeeded, failed, readouts))
    return Markup(
        '<svg class="hour" role="img" tabindex="0" aria-label="{}" width="100%" height="{}" data-labels="{}" '
        'data-good="{}" data-bad="{}" data-waiting="{}">{}</svg>'
    ).format(description, TOTAL_HEIGHT + 22, *series, svg)


def track(segments: Sequence[tuple[str, float, float]], collapsed: Sequence[tuple[float, float]]) -> Markup:
    """Draw one row of a timeline, with the collapsed waits shaded in the background.

    Each segment is `(CSS class, start, end)`. All positions are in percent of the width.
    """
    svg = Markup("")
    for start, end in collapsed:
        svg += Markup('<rect class="fold" x="{:.4g}%" width="{:.4g}%" height="100%"/>').format(start, end - start)
    for kind, start, end in segments:
        width = max(end - start, 0.5)
        svg += Markup('<rect class="{}" x="{:.4g}%" width="{:.4g}%" y="8" height="12" rx="3"/>').format(
            kind, min(start, 100 - width), width
        )
    return Markup('<svg class="track" aria-hidden="true" width="100%" height="28">{}</svg>').format(svg)


def axis(ticks: Sequence[tuple[float, str]]) -> Markup:
    """Draw a time axis. Each tick is `(percent of the width, label)`."""
    labels = (
        Markup('<text x="{:.4g}%" dx="1" y="16"{}>{}</text>').format(
            x, Markup(' text-anchor="end"') if x > 92 else "", text
        )
        for x, text in ticks
    )
    return Markup('<svg class="track" aria-hidden="true" width="100%" height="24">{}</svg>').format(
        Markup("").join(labels)
    )


def state_grid(counts: Mapping[str, int], description: str) -> Markup:
    """Draw runs as squares that are colored by state.

    Above about `MAX_CELLS` runs, a square stands for several. Every state keeps at least
    one, so that a single failure stays visible.
    """
    runs_per_cell = max(sum(counts.values()) / MAX_CELLS, 1)
    states = [state for state, count in counts.items() if count for _ in range(max(round(count / runs_per_cell), 1))]
    size = 12
    columns = 30
    paths: dict[str, str] = {}
    for index, state in enumerate(states):
        x = size * (index % columns)
        y = size * (index // columns)
        square = f"M{x + 1} {y + 1}h7v7h-7z" if state == "waiting" else f"M{x} {y}h9v9h-9z"
        paths[state] = paths.get(state, "") + square
    rows = max(-(-len(states) // columns), 1)
    return Markup('<svg class="cells" role="img" aria-label="{}" viewBox="0 0 {} {}">{}</svg>').format(
        description,
        size * columns - 3,  # A fixed width keeps the squares the same size in small batches.
        size * rows - 3,
        Markup("").join(Markup('<path class="{}" d="{}"/>').format(state, path) for state, path in paths.items()),
    )


def fan_out(targets: int) -> Markup:
    """Draw connectors from one node to a column of nodes."""
    svg = Markup("")
    for index in range(targets):
        y = 100 * (index + 0.5) / targets
        svg += Markup('<path d="M0 50C50 50 50 {0:.4g} 100 {0:.4g}"/>').format(y)
    return Markup(
        '<svg class="fan" aria-hidden="true" viewBox="0 0 100 100" preserveAspectRatio="none">{}</svg>'
    ).format(svg)


def _columns_path(
    lows: Sequence[float], highs: Sequence[float], height: float, maximum: float, gap: float, offset: float = 0
) -> str:
    """Return a path of columns from `lows` to `highs`, spaced one unit apart."""
    path = ""
    for index, (low, high) in enumerate(zip(lows, highs, strict=True)):
        if high > low:
            bottom = offset + height * (1 - low / maximum)
            top = min(offset + height * (1 - high / maximum), bottom - MIN_COLUMN_HEIGHT)
            path += f"M{index + gap / 2:.4g} {bottom:.4g}V{top:.4g}h{1 - gap:.4g}V{bottom:.4g}z"
    return path


def _column_tops_path(values: Sequence[float], height: float, maximum: float, gap: float) -> str:
    """Return a path along the top edges of columns that start at zero."""
    return "".join(
        f"M{index + gap / 2:.4g} {height * (1 - value / maximum):.4g}h{1 - gap:.4g}"
        for index, value in enumerate(values)
        if value
    )


def _step_paths(values: Sequence[float | None], height: float, maximum: float, offset: float) -> tuple[str, str]:
    """Return the paths of a step line and of the area below it, with a gap for each `None`."""
    line = ""
    area = ""
    for start, end in _find_ranges([value is not None for value in values]):
        steps = "".join(f"V{offset + height * (1 - (value or 0) / maximum):.4g}h1" for value in values[start:end])
        segment = f"M{start} {steps.removeprefix('V')}"
        line += segment
        area += f"{segment}V{offset + height}H{start}z"
    return line, area


def _draw_annotations(annotations: Sequence[tuple[int, str]], minutes: int) -> Markup:
    """Draw each label on its own row, because its width relative to the chart is unknown."""
    lines = Markup("")
    labels = Markup("")
    for row, (index, text) in enumerate(annotations):
        x = 100 * index / minutes
        top = row * ANNOTATION_HEIGHT
        alignment = Markup('dx="5"' if x < 75 else 'dx="-5" text-anchor="end"')
        lines += Markup('<line class="mark-line" x1="{0:.4g}%" x2="{0:.4g}%" y1="{1}" y2="{2}"/>').format(
            x, top + 2, TOTAL_HEIGHT
        )
        labels += Markup('<text class="event" x="{:.4g}%" {} y="{}">{}</text>').format(x, alignment, top + 13, text)
    return lines + labels


def _hatch_gaps(waiting: Sequence[int | None]) -> Markup:
    """Hatch the minutes whose backlog is unknown, because an empty plot would read as zero."""
    svg = Markup(
        '<pattern id="hatch" width="6" height="6" patternUnits="userSpaceOnUse" patternTransform="rotate(45)">'
        '<rect width="1" height="6"/></pattern>'
    )
    for start, end in _find_ranges([count is None for count in waiting]):
        svg += Markup('<rect fill="url(#hatch)" x="{:.4g}%" width="{:.4g}%" y="{}" height="{}"/>').format(
            100 * start / len(waiting), 100 * (end - start) / len(waiting), BACKLOG_TOP, BACKLOG_HEIGHT
        )
    return svg


def _find_ranges(flags: Sequence[bool]) -> Iterator[tuple[int, int]]:
    """Yield the start and exclusive end of each range of true values."""
    start = 0
    for flag, group in groupby(flags):
        end = start + len(list(group))
        if flag:
            yield start, end
        start = end


def _round_up(number: float) -> int:
    """Round up to a value that makes a readable axis label."""
    magnitude = 10 ** (len(str(int(number))) - 1)
    return next(
        int(magnitude * factor)
        for factor in (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10)
        if magnitude * factor >= number and magnitude * factor % 1 == 0
    )
