"""Tests for forms on PostgreSQL with RabbitMQ: several processes, an outage, and a TLS proxy."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import httpx
import pytest

import actorjobs as aj
from tests.cli.conftest import Shell, shell
from tests.support.rabbitmq.certificates import Authority, Pair
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, becomes
from tests.web.forms.support import Form, find_form

__all__ = ["shell"]

pytestmark = pytest.mark.long

TOKEN = "token-of-ann-0123"
APP = """
from os import environ

import actorjobs as aj


@aj.job("charge")
async def charge() -> None: ...


runtime = aj.Runtime(store=environ["STORE"], broker=environ["BROKER"], namespace=environ["NAME"], jobs=[charge])
"""

StartDashboard = Callable[[str], Awaitable[httpx.URL]]


@aj.job("charge")
async def charge() -> None: ...


@pytest.fixture
async def runtime(postgres_url: str, rabbitmq_server: str, namespace: str) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=postgres_url, broker=rabbitmq_server, namespace=namespace, jobs=[charge]) as runtime:
        yield runtime


@pytest.fixture
def start_dashboard(shell: Shell, runtime: aj.Runtime, rabbitmq_server: str, namespace: str) -> StartDashboard:
    """Return a function that starts a dashboard process for a store URL."""
    (shell.directory / "shop.py").write_text(APP)
    (shell.directory / "tokens.toml").write_text(f'[ann]\ntoken = "{TOKEN}"\nrole = "operator"\n')

    async def start(store: str) -> httpx.URL:
        arguments = ("dashboard", "--app", "shop:runtime", "--tokens", "tokens.toml", "--port", "0")
        process = shell.start(*arguments, STORE=store, BROKER=rabbitmq_server, NAME=namespace)
        assert process.stdout is not None
        while line := await asyncio.to_thread(process.stdout.readline):
            if url := re.search(r" at (http://\S+)", line):
                return httpx.URL(url[1])
        raise AssertionError("The dashboard has exited.")

    return start


async def sign_in(browser: httpx.AsyncClient, url: httpx.URL) -> httpx.Response:
    return await find_form(await browser.get(url), "sign-in").submit(browser, token=TOKEN)


async def check_single_run(runtime: aj.Runtime, *responses: httpx.Response) -> None:
    [run] = await runtime.runs.list()
    assert {response.headers["location"] for response in responses} == {f"/runs/{run.id}"}
    assert (await runtime.runs.wait(run.id, TIMEOUT_SECONDS)).state == "succeeded"


async def test_double_submission_to_two_processes(
    runtime: aj.Runtime, start_dashboard: StartDashboard, postgres_url: str
) -> None:
    urls = await asyncio.gather(start_dashboard(postgres_url), start_dashboard(postgres_url))
    async with httpx.AsyncClient(timeout=TIMEOUT_SECONDS) as browser:
        await sign_in(browser, urls[0])
        form = find_form(await browser.get(urls[1].join("jobs/charge")), "dispatch")
        copies = [Form(url.join("jobs/charge"), form.inputs) for url in urls * 3]
        await check_single_run(runtime, *await asyncio.gather(*(copy.submit(browser) for copy in copies)))


async def test_retry_after_an_outage(runtime: aj.Runtime, start_dashboard: StartDashboard, postgres_url: str) -> None:
    headers = {"authorization": f"Bearer {TOKEN}"}
    async with Proxy(postgres_url) as proxy, httpx.AsyncClient(timeout=TIMEOUT_SECONDS, headers=headers) as browser:
        url = await start_dashboard(proxy.url)
        form = find_form(await browser.get(url.join("jobs/charge")), "dispatch")

        async def submit_during_outage() -> Form:
            proxy.refuse()
            proxy.reset()
            failure = await form.submit(browser)
            assert failure.status_code == 503
            proxy.heal()
            await becomes(is_reachable)
            return find_form(failure, "dispatch")

        async def is_reachable() -> bool:
            return (await browser.get(url.join("runs"))).is_success

        retry = await submit_during_outage()
        assert len(await runtime.runs.list()) == 0
        first = await retry.submit(browser)
        retry = await submit_during_outage()
        await check_single_run(runtime, first, await retry.submit(browser), await form.submit(browser))


@asynccontextmanager
async def terminate_tls(pair: Pair, upstream: httpx.URL) -> AsyncGenerator[httpx.URL]:
    """Serve a dashboard over TLS, without adding any header."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(pair.certificate, pair.key)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
            writer.close()
            await writer.wait_closed()

    async def serve(from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        from_server, server = await asyncio.open_connection(upstream.host, upstream.port)
        connections.create_task(forward(from_client, server))
        connections.create_task(forward(from_server, client))

    async with asyncio.TaskGroup() as connections, await asyncio.start_server(serve, "127.0.0.1", ssl=context) as proxy:
        yield upstream.copy_with(scheme="https", port=proxy.sockets[0].getsockname()[1])


async def test_sign_in_behind_a_tls_proxy(
    runtime: aj.Runtime, start_dashboard: StartDashboard, postgres_url: str, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "certificates")
    plain_url = await start_dashboard(postgres_url)
    async with AsyncExitStack() as stack:
        url = await stack.enter_async_context(terminate_tls(authority.issue("127.0.0.1"), plain_url))
        trust = ssl.create_default_context(cafile=authority.file)
        headers = {"origin": str(url).rstrip("/")}
        browser = await stack.enter_async_context(
            httpx.AsyncClient(timeout=TIMEOUT_SECONDS, verify=trust, headers=headers)
        )
        response = await sign_in(browser, url.join("jobs/charge"))
        assert (response.headers["location"], "; Secure" in response.headers["set-cookie"]) == ("/jobs/charge", True)
        form = find_form(await browser.get(url.join("jobs/charge")), "dispatch")
        await check_single_run(runtime, await form.submit(browser))
        page = await browser.get(url.join("audit/"), follow_redirects=True)
        assert (page.status_code, page.url) == (200, url.join("audit"))
        assert (await browser.get(plain_url)).status_code == 401  # The cookie is never sent without TLS.
        await find_form(page, "sign-out").submit(browser)
        assert (await browser.get(url)).status_code == 401
