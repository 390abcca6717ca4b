"""A secret is never passed on as asterisks, whichever feature stores it."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel, SecretStr

import actorjobs as aj
from actorjobs.errors import PayloadInvalid, ResultInvalid
from actorjobs.testing import fake_context
from actorjobs.testing.harness import JobHarness

MASKED = "password is a secret that is serialized as asterisks"


class Login(BaseModel):
    password: SecretStr


LOGIN = Login(password=SecretStr("correct horse"))


@aj.job("accounts:generate")
async def generate() -> dict[str, Any]:
    return LOGIN.model_dump()


@aj.job("accounts:import")
async def import_account(account: dict[str, Any]) -> None: ...


async def test_dumped_secret_does_not_reach_the_next_link(sqlite_url: str) -> None:
    passwords: list[str] = []

    @aj.job("accounts:provision")
    async def provision(password: str) -> None:
        passwords.append(password)

    async with JobHarness(generate, provision, store=sqlite_url) as harness:
        run = await aj.chain(generate.step(), provision.step()).dispatch()
        await harness.drain()
        with pytest.raises(aj.RunFailed, match="could not be stored"):
            await run.result()
    assert passwords == []


async def test_secret_is_rejected_in_a_step_result_and_a_message(sqlite_url: str) -> None:
    async def dump() -> dict[str, Any]:
        return LOGIN.model_dump()

    @aj.job("accounts:rotate", retries=0)
    async def rotate(ctx: aj.DurableContext) -> None:
        await ctx.step("dump", dump)

    async with JobHarness(rotate, store=sqlite_url) as harness:
        run = await rotate.options(delay=1).dispatch()
        with pytest.raises((PayloadInvalid, ResultInvalid), match=MASKED):
            await harness.runtime.runs.send(run.id, "login", LOGIN.model_dump())
        await harness.advance(2)
        with pytest.raises(aj.RunFailed, match=MASKED):
            await run.result()


async def test_secret_is_rejected_in_a_payload_meta_a_checkpoint_and_a_stream() -> None:
    with pytest.raises(PayloadInvalid, match=MASKED):
        import_account.envelope(LOGIN.model_dump())
    with pytest.raises(aj.InvalidOption, match=MASKED):
        generate.options(meta={"login": LOGIN}).envelope()
    with pytest.raises(PayloadInvalid, match=MASKED):
        await fake_context().checkpoint(login=LOGIN)
    with pytest.raises(PayloadInvalid, match=MASKED):
        await fake_context().write_stream(LOGIN)
