from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any

import httpx
import jinja2
import pytest
from pydantic import BaseModel, Field
from starlette.applications import Starlette
from starlette.types import ASGIApp

import actorjobs as aj
from actorjobs._admin.runs import MAX_SEARCH_SECONDS
from actorjobs.web import Dashboard, Tokens, User

MARKUP = '<script>alert("x")</script>'
SECRET = "hunter2-hunter2"
PAYLOAD = {
    "id": 7,
    "accounts": [{"name": "ann", "password": SECRET}],
    "IBAN": "DE02",
    "email": f"amqp://ann:{SECRET}@host/",
    "pin": SECRET,
}
"""A payload with secrets in a marked field, in a field with a sensitive name, and in a URL."""
TOKENS = {
    "token-of-ann-0123": User(name="ann", role="operator"),
    "token-of-bob-0123": User(name="bob", permissions=frozenset({"view"})),
    "token-of-cat-0123": User(name="cat", role="operator", tenants=["acme"]),
}


class Account(BaseModel):
    name: str
    password: str


class Order(BaseModel):
    id: int = Field(description="The number of the order")
    email: str = ""
    express: bool = False
    day: date | None = None
    accounts: list[Account] = []
    bank: str = Field(default="", alias="IBAN")
    pin: Annotated[str | None, Field(repr=False)] = None


class Receipt(BaseModel):
    total: int
    code: Annotated[str, Field(repr=False)] = ""


@aj.job("shop:order", queue="orders", retry=aj.Retry(attempts=1))
async def order(order: Order) -> Receipt:
    if order.id < 0:
        raise ValueError(f"order {order.id} {MARKUP} with pin {order.pin}")
    return Receipt(total=order.id, code=order.pin or "")


@aj.job("shop:slow", queue="slow")
async def slow() -> None:
    await asyncio.sleep(60)


@aj.job("shop:approve", queue="slow")
async def approve(ctx: aj.DurableContext) -> None:
    await ctx.wait_for("approval", bool)


def make_browser(app: ASGIApp, client_ip: str = "127.0.0.1") -> httpx.AsyncClient:
    """Return a client without cookies. It opens no connections, so it need not be closed."""
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(client_ip, 1)), base_url="http://test")


@dataclass(frozen=True)
class Shop:
    """A runtime that executes orders, and a client for its dashboard at /ops/jobs."""

    runtime: aj.Runtime
    browser: httpx.AsyncClient

    async def finished_run(self, order_id: int, **options: object) -> aj.types.Run:
        """Dispatch an order and return its run once it has finished."""
        payload = Order(id=order_id, email=f"{MARKUP}@example.org", pin=SECRET)
        handle = await self.runtime.dispatch(order, payload, **options)  # type: ignore[call-overload]
        return await self.runtime.runs.wait(handle.id, 60)

    async def text(self, path: str, status: int = 200, **query: str) -> str:
        response = await self.browser.get(f"/ops/jobs{path}", params=query)
        assert response.status_code == status, response.text
        return response.text

    async def post(self, path: str, status: int = 303, **form: object) -> httpx.Response:
        response = await self.browser.post(f"/ops/jobs{path}", data=form)
        assert response.status_code == status, response.text
        return response

    async def preview(self, path: str, **form: Any) -> dict[str, Any]:
        """Open a confirmation page, and return the form that confirms it."""
        [token] = re.findall(r'name="preview" value="([^"]+)"', await self.text(path, **form))
        return form | {"preview": token}

    async def confirm(self, path: str, **form: Any) -> httpx.Response:
        """Open a confirmation page, and submit its form."""
        return await self.post(path, **await self.preview(path, **form))

    def as_user(self, name: str) -> None:
        """Make all further requests as this user of `TOKENS`."""
        self.browser.headers["authorization"] = f"Bearer token-of-{name}-0123"


compiled_templates: dict[tuple[Any, ...], Any] = {}


@pytest.fixture(autouse=True)
def compile_templates_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Share compiled templates between the dashboards of different tests."""
    compile_template = jinja2.Environment.compile

    def compile_cached(environment: jinja2.Environment, *arguments: Any) -> Any:
        if arguments not in compiled_templates:
            compiled_templates[arguments] = compile_template(environment, *arguments)
        return compiled_templates[arguments]

    monkeypatch.setattr(jinja2.Environment, "compile", compile_cached)


@pytest.fixture(autouse=True)
def generous_page_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow machine from cutting a search short or serving stale counts."""
    monkeypatch.setattr("actorjobs.web._cache.MIN_TTL_FACTOR", 0)
    for name in ("_pages.runs.FIRST_SEARCH_SECONDS", "_search.FIRST_SEARCH_SECONDS"):
        monkeypatch.setattr(f"actorjobs.web.{name}", MAX_SEARCH_SECONDS)


@pytest.fixture
async def shop(runs_url: str) -> AsyncGenerator[Shop]:
    runtime = aj.Runtime(store=runs_url, jobs=[order, slow, approve], grace=0)
    app = Starlette()
    app.mount("/ops/jobs", Dashboard(runtime, authorize=Tokens(TOKENS), trace_url="https://traces.test/{trace_id}"))
    async with runtime, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as browser:
        shop = Shop(runtime, browser)
        shop.as_user("ann")
        yield shop
