"""The command line names the other links that a cancellation reaches."""

from __future__ import annotations

import asyncio

import actorjobs as aj
from tests.cli.conftest import Cli
from tests.cli.manage.test_batches import Mail, welcome


async def dispatch_chain() -> list[str]:
    async with aj.Runtime().client() as runtime:
        await aj.chain(welcome.step(Mail(email="ada")), welcome.step()).dispatch()
        return [run.id for run in await runtime.runs.list()]


def test_cancel_names_the_earlier_links(cli: Cli) -> None:
    last, first = asyncio.run(dispatch_chain())
    status, _, errors = cli("runs", "cancel", last)
    assert status == 0
    assert f"rest of the chain: run {first} of mail:welcome." in errors
