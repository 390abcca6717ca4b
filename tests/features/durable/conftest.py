"""Fixtures for the tests of durable handlers."""

from __future__ import annotations

import pytest

from tests.features.durable.effects import done


@pytest.fixture(autouse=True)
def _reset_effects() -> None:
    done.clear()


@pytest.fixture(autouse=True)
def _handlers_wait_for_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the harness from mistaking a step that waits for the virtual clock for I/O."""
    monkeypatch.setattr("actorjobs._worker.idle.IO_SECONDS", 0.05)


@pytest.fixture
def handler_does_io(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the virtual clock from advancing while a handler awaits a slow database."""
    monkeypatch.setattr("actorjobs._worker.idle.STALLED_SECONDS", 60)
    monkeypatch.setattr("actorjobs._worker.idle.IO_SECONDS", 60)
