"""`@job` without its name."""

from typing import Any

import pytest

import actorjobs as aj


def test_a_decorator_without_a_name_says_how_to_write_it() -> None:
    decorator: Any = aj.job

    def send(number: int) -> None: ...

    with pytest.raises(aj.InvalidOption, match=r"write @job\('category:action'\) above send\(\)"):
        decorator(send)
