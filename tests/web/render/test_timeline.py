"""Tests for the timeline on a run's page."""

from __future__ import annotations

import re
from pathlib import Path

import httpx
import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.web import Dashboard
from actorjobs.web._auth.permissions import local_user


class Part(BaseModel):
    part: int
    of: int


def charge() -> None: ...


def book_parcel() -> None:
    raise TimeoutError("the carrier timed out")


@aj.job("orders:fulfill", retry=aj.Retry(attempts=1))
async def fulfill(part: Part, ctx: aj.DurableContext) -> None:
    await ctx.step("charge", charge)
    await ctx.step("parcel", book_parcel)


@pytest.mark.slow
async def test_timeline_shows_the_step_that_failed(tmp_path: Path) -> None:
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[fulfill], grace=0)
    site = httpx.ASGITransport(Dashboard(runtime, authorize=local_user))
    async with runtime, httpx.AsyncClient(transport=site, base_url="http://localhost") as browser:
        run = await fulfill.dispatch(Part(part=39, of=240))
        await runtime.runs.wait(run.id, 60)
        text = (await browser.get(f"/runs/{run.id}")).text
    pattern = r'<li class="(\w+) deep-1">.*?<span>(\w+)</span>\s*(?:<span class="hint">(\w+)<)?'
    lines = re.findall(pattern, text, re.DOTALL)
    assert lines == [("good", "charge", ""), ("bad", "parcel", "TimeoutError")]
    assert '<span class="key">part</span> 39 of 240<' in text
