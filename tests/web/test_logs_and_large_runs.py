"""The dashboard and the admin API show logs, and handle runs with large payloads."""

from __future__ import annotations

from collections.abc import AsyncGenerator

import pytest
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._codec.redaction import REDACTED
from actorjobs.web import Dashboard, Tokens
from tests.web.conftest import MARKUP, SECRET, TOKENS, Shop, make_browser


@aj.job("docs:convert", max_size=4 * 1024 * 1024)
async def convert(ctx: aj.JobContext, text: str, password: str = SECRET) -> str:
    ctx.log.warning("converting %s with %s", MARKUP, password)
    return password


@aj.job("docs:summarize", retry_delay=0)
async def summarize(ctx: aj.JobContext, password: str = SECRET) -> None:
    if ctx.attempt == 1:
        await ctx.write_stream("retracted")
        raise ConnectionError
    for value in ("summary of ", MARKUP, " ", password[:3], {"api_key": "streamed-key"}, password[3:]):
        await ctx.write_stream(value)


@aj.job("docs:chat")
async def chat(ctx: aj.DurableContext, password: str) -> None:
    await ctx.write_stream(f"visible {password} {ctx.meta['api_key']}")

    async def answer() -> None:
        for delta in (password[:5], password[5:]):
            await ctx.write_stream({"choices": [{"delta": delta}]})

    await ctx.step("answer", answer)
    if password == SECRET:
        raise aj.ContinueAsNew("first-half|second-half")


@pytest.fixture
async def shop(runs_url: str) -> AsyncGenerator[Shop]:
    runtime = aj.Runtime(store=runs_url, jobs=[convert, summarize, chat])
    app = Starlette()
    app.mount("/ops/jobs", Dashboard(runtime, authorize=Tokens(TOKENS)))
    async with runtime:
        shop = Shop(runtime, make_browser(app))
        shop.as_user("ann")
        yield shop


async def test_logs_need_the_payloads_permission_and_the_tenant(shop: Shop) -> None:
    run = await convert.options(tenant="other").dispatch("")
    await run.result(100)
    path = f"/api/v1/runs/{run.id}/logs"
    [line] = (await shop.browser.get(f"/ops/jobs{path}")).json()
    assert (line["attempt"], line["level"], line["message"]) == (1, "WARNING", f"converting {MARKUP} with {REDACTED}")
    assert await shop.text(path, attempt="2") == "[]"
    page = await shop.text(f"/runs/{run.id}")
    assert "converting &lt;script&gt;" in page
    assert SECRET not in page

    shop.as_user("bob")
    await shop.text(path, 403)
    assert "converting" not in await shop.text(f"/runs/{run.id}")
    shop.as_user("cat")
    await shop.text(path, 404)


@pytest.mark.slow
async def test_stream_is_redacted_and_needs_the_payloads_permission(shop: Shop) -> None:
    run = await summarize.dispatch()
    await run.result(100)
    page = await shop.text(f"/runs/{run.id}")
    assert "summary of &lt;script&gt;" in page
    assert [text for text in (SECRET[3:], "streamed-key", ">retracted") if text in page] == []
    shop.as_user("bob")
    assert "summary of" not in await shop.text(f"/runs/{run.id}")


async def test_stream_hides_secrets_from_meta_deltas_and_earlier_generations(shop: Shop) -> None:
    run = await chat.options(meta={"api_key": "key-from-meta"}).dispatch(SECRET)
    await run.result(100)
    page = await shop.text(f"/runs/{run.id}")
    assert "visible " in page
    assert [text for text in (SECRET[5:], "key-from-meta", "second-half") if text in page] == []


@pytest.mark.slow
async def test_large_payload_is_accepted_but_not_listed(shop: Shop) -> None:
    body = {"job": "docs:convert", "payload": {"text": "x" * 2_100_000}}
    run_id = (await shop.browser.post("/ops/jobs/api/v1/runs", json=body)).json()["id"]
    await shop.runtime.runs.wait(run_id, 100)
    [run] = (await shop.browser.get("/ops/jobs/api/v1/runs")).json()["runs"]
    # The result repeats a secret that only the payload identifies.
    assert (run["state"], run["payload"], run["result"]) == ("succeeded", None, None)
    assert {"payload", "result"} <= set(run["omitted"])
    assert (await shop.browser.get(f"/ops/jobs/api/v1/runs/{run_id}")).json()["payload"]["text"] == "x" * 2_100_000
    assert run_id in await shop.text("/runs")
    assert run_id not in await shop.text("/api/v1/runs", q=SECRET)
