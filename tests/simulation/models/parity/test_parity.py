"""Compare each variant of a generated program with the program on SQLite without `tx=`."""

from __future__ import annotations

import os
from difflib import unified_diff

import pytest

from tests.simulation.models.parity.player import play
from tests.simulation.models.parity.programs import Program, format_program, generate, list_reductions

SAMPLE = (9, 12, 13, 22, 46, 150)
"""Seeds whose programs have exposed lost positions, messages, replacements and wake-ups."""


def _parse_seeds(text: str) -> range:
    """Parse one seed, or an inclusive range such as `0-499`."""
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


SEEDS = _parse_seeds(os.environ.get("ACTORJOBS_SEEDS", "0-49"))

_references: dict[str, list[str]] = {}
"""The answers of each program on SQLite without `tx=`, which the tests of all databases share."""


@pytest.mark.quick_everywhere
@pytest.mark.parametrize("seed", SAMPLE)
async def test_sample_of_programs_agrees(any_database: str, sqlite_url: str, seed: int) -> None:
    await _check(generate(seed), any_database, sqlite_url)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
async def test_programs_agree(every_database: str | None, sqlite_url: str, seed: int) -> None:
    await _check(generate(seed), every_database or sqlite_url, sqlite_url, shrink=len(SEEDS) == 1)


async def _check(program: Program, url: str, sqlite_url: str, *, shrink: bool = False) -> None:
    difference = await _find_difference(program, url, sqlite_url)
    if difference and shrink:
        difference = await _shrink(program, url, sqlite_url) or difference
    if difference:
        pytest.fail(difference, pytrace=False)


async def _find_difference(program: Program, url: str, sqlite_url: str) -> str | None:
    """Return the program and its differing answers, or `None` if all variants agree."""
    source = format_program(program)
    if source not in _references:
        _references[source] = await play(program, sqlite_url, with_tx=False)
    expected = _references[source]
    for with_tx in [True] if url == sqlite_url else [True, False]:
        actual = await play(program, url, with_tx=with_tx)
        if actual != expected:
            variant = "with tx=" if with_tx else "without tx="
            diff = unified_diff(expected, actual, "on SQLite without tx=", variant, n=0, lineterm="")
            return "\n".join([source, "", *diff])
    return None


async def _shrink(program: Program, url: str, sqlite_url: str) -> str | None:
    """Remove lines for as long as the variants differ, and return the last difference."""
    for smaller in list_reductions(program):
        if difference := await _find_difference(smaller, url, sqlite_url):
            return await _shrink(smaller, url, sqlite_url) or difference
    return None
