"""Pydantic AI's conformance suite for durable execution engines."""

from __future__ import annotations

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import actorjobs as aj
from actorjobs.integrations.pydantic_ai import Durability
from tests.support.waiting import TIMEOUT_SECONDS


class Engine:
    name = "actorjobs"
    agent: Agent[None, str]

    def __init__(self, url: str) -> None:
        @aj.job("agents:run", retry=aj.Retry(1))
        async def job(ctx: aj.DurableContext, prompt: str) -> str:
            output = (await self.agent.run(prompt)).output
            await ctx.now("end")  # A replay from this step keeps all of the agent's steps.
            return output

        self.job = job
        self.runtime = aj.Runtime(store=url, jobs=[job])

    def durability(self) -> Durability:
        return Durability()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        self.agent = agent
        async with self.runtime:
            return await self.finish((await self.job.dispatch(prompt)).id)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        step = "end" if after is None else run.units[after]
        async with self.runtime:
            return await self.finish((await self.runtime.runs.replay(run.id, from_step=step)).id)

    async def finish(self, run_id: str) -> EngineRun:
        run = await self.runtime.runs.wait(run_id, TIMEOUT_SECONDS)
        assert run.state == "succeeded", run.errors[-1].stack
        return EngineRun(run_id, run.result, [step.name for step in await self.runtime.runs.steps(run_id)][:-1])


@pytest.mark.slow
class TestConformance(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self) -> str:
        return "asyncio"

    @pytest.fixture
    def engine(self, sqlite_url: str) -> Engine:
        # An async fixture would run on pytest-asyncio's event loop, but the suite uses AnyIO's.
        return Engine(sqlite_url)
