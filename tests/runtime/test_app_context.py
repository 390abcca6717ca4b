"""Tests for validating `Runtime(context=...)`."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj


@asynccontextmanager
async def services() -> AsyncGenerator[str]:
    yield "services"


@asynccontextmanager
async def needs_runtime(runtime: object) -> AsyncGenerator[object]:
    yield runtime


async def without_decorator() -> AsyncGenerator[str]:
    yield "services"


async def returns_a_value() -> str:
    return "services"


@pytest.mark.parametrize(
    ("context", "message"),
    [
        ({"mailer": 1}, "got a value of type dict"),
        (needs_runtime, "missing a required argument: 'runtime'"),
        (services(), "Pass the function without calling it"),
    ],
)
def test_invalid_context_is_rejected_by_the_constructor(context: Any, message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        aj.Runtime(context=context)


@pytest.mark.slow
@pytest.mark.parametrize("context", [without_decorator, returns_a_value])
async def test_context_that_returns_no_context_manager_is_rejected_on_open(context: Any, tmp_path: Path) -> None:
    with pytest.raises(aj.InvalidOption, match="@asynccontextmanager"):
        await aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", context=context).open()
