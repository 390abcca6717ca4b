"""Fixtures for the tests of durable handlers."""

from __future__ import annotations

import pytest

from tests.durable.effects import done


@pytest.fixture(autouse=True)
def _reset_effects() -> None:
    done.clear()


@pytest.fixture
def handler_does_io(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the virtual clock from advancing while a handler awaits a slow database."""
    monkeypatch.setattr("actorjobs._worker.idle.STALLED_SECONDS", 60)
