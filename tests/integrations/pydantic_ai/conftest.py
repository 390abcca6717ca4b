"""Fixtures for the tests of durable agents."""

from __future__ import annotations

import pydantic
import pytest

from tests.features.durable.effects import done

# `scripts/test --lowest` installs an older Pydantic than Pydantic AI supports.
collect_ignore_glob = ["test_*.py"] if pydantic.VERSION.startswith("2.11.") else []


@pytest.fixture(autouse=True)
def _reset_effects() -> None:
    from tests.integrations.pydantic_ai.scripted import questions

    done.clear()
    questions.clear()
