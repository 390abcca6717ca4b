"""A bulk command groups the runs that it leaves by reason, and names the override."""

from __future__ import annotations

import pytest

from actorjobs._admin import bulk
from tests.features.recovery.shop import Shop, charge, checkout, effects, fallback, price


async def test_refusals_are_counted_by_reason(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "MAX_REPORTED_FAILURES", 2)
    for product in range(4):
        await shop.fail(fallback.dispatch(), "first card")
        if product < 2:
            await shop.fail(price.dispatch(product, "old"), "old")
            await shop.fail(price.dispatch(product, "new"))
    effects.clear()
    result = await shop.recover()
    assert (result.matched, result.done, result.skipped, len(result.failed)) == (6, 0, 0, 2)
    overtaken, abandoned = sorted(result.notes)
    first_id = (await shop.find("first card")).id
    assert abandoned.startswith(f"Left 4 runs unchanged (such as {first_id}, ")
    assert "its parent stopped waiting for it" in abandoned
    assert "repeat the command with --force" in abandoned
    assert overtaken.startswith("Left 2 runs unchanged")
    assert "another run has started with a newer payload" in overtaken
    assert "--force" not in overtaken
    assert (await shop.recover(force=True)).done == 4
    assert effects == ["first card"] * 4


async def test_replays_are_grouped_too(shop: Shop) -> None:
    for _ in range(2):
        await shop.fail(checkout.dispatch("nowhere"), "nowhere")
        await shop.fail(charge.dispatch("paid"))
    result = await shop.runs.replay_many(everything=True, state=["dead_lettered", "succeeded"])
    must_resume, succeeded = result.notes
    assert "Some of its steps have taken effect. Use `runs retry`" in must_resume
    assert "It has succeeded." in succeeded
    assert "repeat the command with --again" in succeeded


async def test_skips_of_a_backfill_are_not_failures(shop: Shop) -> None:
    for item in "abc":
        await shop.fail(price.dispatch(1, item))
    result = await shop.runs.replay_many(everything=True, again=True, limit=1)
    assert (result.matched, result.done, result.skipped, result.failed) == (3, 1, 2, ())
    [note] = result.notes
    assert note.startswith("Skipped 2 runs")


def test_errors_that_never_repeat_share_a_group() -> None:
    tally = bulk._Tally("retry", None)  # type: ignore[arg-type]
    for number in range(30):
        tally.count(str(number), ValueError(f"Run {number} is corrupt."))
    notes = tally.result(bulk.Plan(where=bulk.RunFilter())).notes
    assert len(notes) == bulk.MAX_REASONS + 1
    assert notes[-1].startswith("Left 20 runs unchanged")
