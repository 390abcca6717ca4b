"""The memory that a job needs to remember its validated envelopes."""

from __future__ import annotations

import tracemalloc

import actorjobs as aj


@aj.job("signature:count")
async def count(number: int) -> None:
    pass


def test_envelope_takes_less_than_3_kb() -> None:
    count.envelope(0)
    tracemalloc.start()
    try:
        envelopes = [count.envelope(number) for number in range(200)]
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size / len(envelopes) < 3000
