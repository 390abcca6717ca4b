"""The pause of the dependency resolver after a check that unblocks nothing."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock, call

import pytest

from actorjobs._model.run import RunState
from actorjobs._store.records import UnblockResult
from actorjobs._support.pacing import Pacing
from actorjobs._worker import dependencies
from tests.store.conformance.support import build_settlement, row_to_claim
from tests.support.waiting import until


async def test_only_a_finished_link_ends_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    pacing = Pacing(stopwatch=lambda: 0.0, unblock_delay_seconds=3600)
    monkeypatch.setattr(dependencies, "get_pacing", Mock(return_value=pacing))
    services = Mock()
    unblock = services.store.dependencies.unblock = AsyncMock(return_value=UnblockResult())
    resolver = dependencies.DependencyResolver(services)
    resolver.start()
    try:
        for run_id in ("first", "other", "link", "later"):
            claim = row_to_claim(run_id, is_intermediate=run_id == "link")
            resolver.settled(build_settlement(claim), RunState.SUCCEEDED)
            if run_id in ("first", "link"):
                await until(lambda: resolver.is_idle)
            for _ in range(10):  # Give the resolver a chance to check too early.
                await asyncio.sleep(0)
        assert unblock.mock_calls == [call(["first"], set()), call(["other", "link"], set())]
    finally:
        await resolver.stop()
