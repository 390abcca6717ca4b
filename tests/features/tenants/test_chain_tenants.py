"""The tenant of a chain whose links were created before the dispatch."""

from __future__ import annotations

import asyncio

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime


@aj.job("chain-tenants:report")
async def report() -> str | None:
    return aj.current_tenant()


@pytest.mark.parametrize("builder", [None, "globex"])
async def test_tenant_cannot_dispatch_a_link_from_another_context(
    make_runtime: MakeRuntime, builder: str | None
) -> None:
    with aj.tenant(builder):
        link = report.step()
    async with make_runtime(report).client() as runtime:
        with aj.tenant("acme"):
            chain = aj.chain(report.step(), link)
            async with runtime.batch("reports") as batch:
                for dispatch in (
                    chain.dispatch,
                    lambda: asyncio.to_thread(chain.dispatch_sync),
                    lambda: batch.dispatch(chain),
                    lambda: asyncio.to_thread(batch.dispatch_sync, chain),
                ):
                    with pytest.raises(aj.InvalidOption, match="created outside the current tenant"):
                        await dispatch()
        assert list(await runtime.runs.list()) == []


@pytest.mark.parametrize(
    ("builder", "named", "caller", "owner"),
    [
        ("acme", None, "acme", "acme"),
        ("acme", None, None, "acme"),
        (None, "acme", "acme", "acme"),
        (None, "globex", "acme", "globex"),
        ("acme", "globex", "acme", "globex"),
    ],
)
async def test_link_keeps_its_tenant(
    make_runtime: MakeRuntime, builder: str | None, named: str | None, caller: str | None, owner: str
) -> None:
    with aj.tenant(builder):
        chain = aj.chain((report.options(tenant=named) if named else report).step())
    async with make_runtime(report):
        with aj.tenant(caller):
            assert await (await chain.dispatch()).result() == owner


async def test_operators_chain_takes_the_tenant_of_its_batch(make_runtime: MakeRuntime) -> None:
    chain = aj.chain(report.step())
    async with make_runtime(report) as runtime:
        async with runtime.batch("reports", tenant="acme") as batch:
            run = await batch.dispatch(chain)
        assert await run.result() == "acme"
