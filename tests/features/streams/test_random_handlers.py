"""Handlers that write random values and die at random leave exactly the values that count."""

from __future__ import annotations

from random import Random

import pytest

from actorjobs._model.streams import Segment, Source, Stream
from tests.support.streams import apply_resets

STEPS = (None, "a", "b")


def simulate(rng: Random) -> None:
    stored: list[Segment] = []
    stream = Stream()
    sources = {step: Source(step) for step in STEPS}
    saved: dict[str | None, list[int]] = {step: [] for step in STEPS}
    written = dict(saved)
    for call in range(1, 60):
        step = rng.choice(STEPS)
        action = rng.choice(["write"] * 5 + ["flush", "checkpoint", "checkpoint and die", "retry", "die"])
        if action == "write":
            written[step] = [*written[step], rng.randrange(2)]
            stream.write(sources[step], str(written[step][-1]))
        elif action == "flush":
            stored += stream.take()
        elif action == "retry" and step is not None:
            sources[step] = sources[step]._replace(call=call)
            written[step] = saved[step]
        elif action.startswith("checkpoint"):
            checkpoint = rng.choice("xyz")
            stream.seal(sources[step], checkpoint)
            stored += stream.take()
            if action == "checkpoint" or checkpoint == sources[step].checkpoint:
                sources[step] = sources[step]._replace(checkpoint=checkpoint)
                saved[step] = written[step]
        if action.endswith("die"):
            stream = Stream(stored)
            written = dict(saved)
    for step in STEPS[1:]:
        stream.seal(sources[step])
    stream.finish(sources[None].checkpoint, STEPS[1:])
    shown = apply_resets([entry for segment in stored + stream.take() for entry in segment.entries()])
    assert {step: [entry.value for entry in shown if entry.step == step] for step in STEPS} == written


def simulate_many() -> None:
    for seed in range(500):
        simulate(Random(seed))


@pytest.mark.slow
def test_reader_ends_up_with_the_values_of_the_surviving_calls() -> None:
    simulate_many()


@pytest.mark.parametrize("method", ["_truncate", "_offset", "finish"])
def test_mutant_is_caught(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    monkeypatch.setattr(Stream, method, lambda *_: 0)
    with pytest.raises(AssertionError):
        simulate_many()
