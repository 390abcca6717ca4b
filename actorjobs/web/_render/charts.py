"""Charts as SVG, made on the server. Colours come from classes, so that they fit both themes.

Columns of one kind are one path: a chart of an hour has about 2 kB. Widths are free, heights are pixels. Each chart has
its content as text, too."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from markupsafe import Markup

LEAST: Final = 1.5
"""Pixels: something is never drawn as nothing."""
UP, GAP, DOWN = 116, 22, 34
"""The parts of the big chart: what ended, a space, and what waited."""
FLOOR: Final = UP + GAP + DOWN


def bars(good: Sequence[int], bad: Sequence[int], words: str, height: int = 24) -> Markup:
    """A small chart in a row: what succeeded, and on top of it what failed."""
    both = [a + b for a, b in zip(good, bad, strict=True)]
    top, low = max([*both, 1]), height - 3
    line = _steps(good, low, top, 2)
    return Markup(
        '<svg class="bars" role="img" aria-label="{}" viewBox="0 0 {} {}" height="{}" preserveAspectRatio="none">'
        '<path class="ground" d="M0 {}H{}"/><path class="calm" d="{}V{}H0z"/><path class="cap" d="{}"/>'
        '<path class="bad" d="{}"/></svg>'
    ).format(
        words,
        *(len(good), height, height),
        *(height - 0.5, len(good)),
        *(line, height - 1, line if any(good) else ""),
        _columns(good, both, low, top, 0.2, 2),
    )


def hour(
    good: Sequence[int],
    bad: Sequence[int],
    waiting: Sequence[int],
    labels: Sequence[str],
    words: str,
    events: Sequence[tuple[int, str]] = (),
) -> Markup:
    """The big chart: what ended in each minute, and below it on the same axis how many waited. `labels` are the
    minutes, `events` say at which of them something happened."""
    number = len(good)
    both = [a + b for a, b in zip(good, bad, strict=True)]
    top, most = _round(max([*both, 1])), _round(max([*waiting, 1]))
    drawn = Markup("")
    half = top // 2 if top % 2 == 0 else ""
    for y, text in ((0, top), (UP / 2, half), (UP + GAP, most)):
        drawn += Markup('<line class="grid" x1="0" x2="100%" y1="{0}" y2="{0}"/>').format(y + 0.5)
        drawn += Markup('<text x="100%" dx="8" y="{}">{}</text>').format(y + 4, text)
    for at in (at for at, label in enumerate(labels) if label.endswith("0")):
        anchor = "middle" if 1 < at < number - 2 else "start"
        drawn += Markup('<text x="{:.4g}%" y="{}" text-anchor="{}">{}</text>').format(
            100 * (at + 0.5) / number, FLOOR + 16, anchor, labels[at]
        )
    line = _steps(waiting, DOWN, most, UP + GAP)
    drawn += Markup(
        '<svg class="plot" viewBox="0 0 {n} {h}" width="100%" height="{h}" preserveAspectRatio="none">'
        '<rect class="cross" x="-9" width="1" height="{h}"/><path class="calm" d="{good}"/>'
        '<path class="cap" d="{tops}"/><path class="bad" d="{bad}"/>'
        '<path class="wait" d="{line}V{h}H0z"/><path class="edge" d="{line}"/></svg>'
    ).format(
        n=number,
        h=FLOOR,
        good=_columns([0] * number, good, UP, top, 0.14),
        tops=_tops(good, UP, top, 0.14),
        bad=_columns(good, both, UP, top, 0.14),
        line=line,
    )
    for y in (UP + 0.5, FLOOR + 0.5):
        drawn += Markup('<line class="ground" x1="0" x2="100%" y1="{0}" y2="{0}"/>').format(y)
    for at, text in events:
        drawn += Markup(
            '<line class="mark-line" x1="{0:.4g}%" x2="{0:.4g}%" y1="2" y2="{1}"/>'
            '<text class="event" x="{0:.4g}%" {2} y="13">{3}</text>'
        ).format(
            100 * at / number,
            FLOOR,
            Markup('dx="5"' if at < number * 0.75 else 'dx="-5" text-anchor="end"'),
            text,
        )
    drawn += Markup('<circle class="tip" cx="{:.4g}%" cy="{:.4g}" r="3.5"/>').format(
        100 * (number - 0.5) / number, UP * (1 - both[-1] / top)
    )
    return Markup(
        '<svg class="hour" role="img" tabindex="0" aria-label="{}" width="100%" height="{}" data-labels="{}" '
        'data-good="{}" data-bad="{}" data-waiting="{}">{}</svg>'
    ).format(words, FLOOR + 22, *(" ".join(map(str, one)) for one in (labels, good, bad, waiting)), drawn)


def track(parts: Sequence[tuple[str, float, float]], folds: Sequence[tuple[float, float]]) -> Markup:
    """One line of a timeline. Parts are (kind, from, to) in percent of the width, and so are the waits behind them that
    are drawn shorter than they were."""
    drawn = Markup("")
    for start, end in folds:
        drawn += Markup('<rect class="fold" x="{:.4g}%" width="{:.4g}%" height="100%"/>').format(start, end - start)
    for kind, start, end in parts:
        width = max(end - start, 0.5)
        drawn += Markup('<rect class="{}" x="{:.4g}%" width="{:.4g}%" y="8" height="12" rx="3"/>').format(
            kind, min(start, 100 - width), width
        )
    return Markup('<svg class="lane" aria-hidden="true" width="100%" height="28">{}</svg>').format(drawn)


def axis(ticks: Sequence[tuple[float, str]]) -> Markup:
    """The times above a timeline, or below a chart, each at its percent of the width."""
    drawn = (
        Markup('<text x="{:.4g}%" dx="1" y="16"{}>{}</text>').format(
            x, Markup(' text-anchor="end"') if x > 92 else "", text
        )
        for x, text in ticks
    )
    return Markup('<svg class="lane" aria-hidden="true" width="100%" height="24">{}</svg>').format(
        Markup("").join(drawn)
    )


def cells(states: Sequence[str], words: str, across: int = 30) -> Markup:
    """The runs of a batch in their order, each as a square."""
    size, paths = 12, dict[str, str]()
    for at, state in enumerate(states):
        x, y = size * (at % across), size * (at // across)
        square = f"M{x + 1} {y + 1}h7v7h-7z" if state == "waiting" else f"M{x} {y}h9v9h-9z"
        paths[state] = paths.get(state, "") + square
    down = max(-(-len(states) // across), 1)
    return Markup('<svg class="cells" role="img" aria-label="{}" viewBox="0 0 {} {}">{}</svg>').format(
        words,
        size * across - 3,  # so that squares have the same size, however few there are
        size * down - 3,
        Markup("").join(Markup('<path class="{}" d="{}"/>').format(state, d) for state, d in paths.items()),
    )


def fan(ends: int) -> Markup:
    """Lines from one box to several below each other."""
    drawn = Markup("")
    for at in range(ends):
        y = 100 * (at + 0.5) / ends
        drawn += Markup('<path d="M0 50C50 50 50 {0:.4g} 100 {0:.4g}"/>').format(y)
    return Markup(
        '<svg class="fan" aria-hidden="true" viewBox="0 0 100 100" preserveAspectRatio="none">{}</svg>'
    ).format(drawn)


def _columns(
    low: Sequence[float], high: Sequence[float], height: float, top: float, gap: float, base: float = 0
) -> str:
    """A path of columns from `low` to `high`, in a box that is one wide for each value."""
    found = ""
    for at, (a, b) in enumerate(zip(low, high, strict=True)):
        if b > a:
            y0, y1 = base + height * (1 - a / top), base + height * (1 - b / top)
            found += f"M{at + gap / 2:.4g} {y0:.4g}V{min(y1, y0 - LEAST):.4g}h{1 - gap:.4g}V{y0:.4g}z"
    return found


def _tops(values: Sequence[float], height: float, top: float, gap: float) -> str:
    """The upper edges of columns that begin at the ground."""
    return "".join(
        f"M{at + gap / 2:.4g} {height * (1 - value / top):.4g}h{1 - gap:.4g}"
        for at, value in enumerate(values)
        if value
    )


def _steps(values: Sequence[float], height: float, top: float, base: float) -> str:
    """The upper edge of columns without gaps."""
    return "M0 " + "".join(f"V{base + height * (1 - value / top):.4g}h1" for value in values)[1:]


def _round(number: float) -> int:
    """The next number that is easy to read."""
    size = 10 ** (len(str(int(number))) - 1)
    return next(
        int(size * step)
        for step in (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10)
        if size * step >= number and size * step % 1 == 0
    )
