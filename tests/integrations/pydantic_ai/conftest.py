"""Fixtures for the tests of durable agents."""

from __future__ import annotations

import pytest

from tests.durable.effects import done
from tests.integrations.pydantic_ai.scripted import questions


@pytest.fixture(autouse=True)
def _reset_effects() -> None:
    done.clear()
    questions.clear()
