"""Runtimes as function-scoped and module-scoped pytest-asyncio fixtures."""

from __future__ import annotations

from collections.abc import AsyncGenerator

import pytest
import pytest_asyncio

import actorjobs as aj
from tests.runtime.embedding.scenario import JOBS, double, exercise


@pytest_asyncio.fixture
async def opened(runtime: aj.Runtime) -> AsyncGenerator[aj.Runtime]:
    async with runtime:
        yield runtime


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=f"sqlite:///{tmp_path_factory.mktemp('shared')}/runs.db", jobs=JOBS) as runtime:
        yield runtime


@pytest.mark.slow
async def test_function_scoped_runtime(opened: aj.Runtime) -> None:
    await exercise(opened)


class TestShared:
    """Tests that share one runtime, which stays open between them."""

    pytestmark = pytest.mark.asyncio(loop_scope="module")

    @pytest.mark.slow
    async def test_first_use_of_the_shared_runtime(self, shared: aj.Runtime) -> None:
        await exercise(shared)

    @pytest.mark.slow
    async def test_second_use_of_the_shared_runtime(self, shared: aj.Runtime) -> None:
        assert await (await double.dispatch(3)).result(timeout=60) == 6

    @pytest.mark.asyncio(loop_scope="function")
    async def test_dispatch_from_another_loop_is_rejected(self, shared: aj.Runtime) -> None:
        with pytest.raises(aj.InvalidOption, match="different event loop"):
            await double.dispatch(3)
