"""Fail a test in which a compatibility module falls back unexpectedly."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from actorjobs._compat.changes import warn_incompatible


@pytest.fixture(autouse=True)
def without_fallbacks() -> Iterator[None]:
    warn_incompatible.cache_clear()
    yield
    assert warn_incompatible.cache_info().currsize == 0
