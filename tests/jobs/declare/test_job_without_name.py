"""Tests for using `@job` without a name."""

from typing import Any

import pytest

import actorjobs as aj


def test_bare_decorator_error_shows_the_correct_usage() -> None:
    decorator: Any = aj.job

    def send(number: int) -> None: ...

    with pytest.raises(aj.InvalidOption, match=r"Write @job\('category:action'\) above send\(\)"):
        decorator(send)
