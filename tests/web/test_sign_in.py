"""Sessions, and wrong tokens."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest
from sqlalchemy import select, text
from starlette.requests import Request

import actorjobs as aj
from actorjobs._store.schema.tables import sessions
from actorjobs.web import Dashboard, Tokens, User
from actorjobs.web._auth import sessions as sign_in
from actorjobs.web._auth.sessions import COOKIE
from tests.conftest import MakeRuntime
from tests.web.conftest import TOKENS, Shop, browser_on

ANN = {"token": "token-of-ann-0123"}


async def status(site: Dashboard, session_id: str, path: str = "/runs") -> int:
    return (await browser_on(site).get(path, headers={"cookie": f"{COOKIE}={session_id}"})).status_code


async def signed_in(site: Dashboard) -> str:
    return (await browser_on(site).post("/signin", data=ANN)).cookies[COOKIE]


async def test_a_session_is_known_to_every_process_and_ends_with_sign_out(every_url: str) -> None:
    async with aj.Runtime(store=every_url).client() as one, aj.Runtime(store=every_url).client() as two:
        here, there = Dashboard(one, authorize=Tokens(TOKENS)), Dashboard(two, authorize=Tokens(TOKENS))
        session_id, second = await signed_in(here), await signed_in(here)
        assert [await status(site, session_id) for site in (here, there)] == [200, 200]
        cookie = {"cookie": f"{COOKIE}={session_id}"}
        foreign = await browser_on(there).post("/signout", headers=cookie | {"sec-fetch-site": "cross-site"})
        assert (foreign.status_code, await status(here, session_id)) == (403, 200)
        await browser_on(there).post("/signout", headers=cookie)
        assert [await status(here, session_id), await status(here, second)] == [401, 200]
        assert [(entry.principal, entry.via, entry.action) async for entry in one.audit.export()] == [
            ("ann", "dashboard", act) for act in ("sign in", "sign in", "sign out")
        ]


async def test_neither_the_cookie_nor_the_store_has_what_signs_in(shop: Shop) -> None:
    site = Dashboard(shop.runtime, authorize=Tokens(TOKENS))
    session_id = await signed_in(site)
    async with shop.runtime.store.engine.begin() as connection:
        row = (await connection.execute(select(sessions))).one()
        # Who may write to the table copies the row for a cookie of their own.
        await connection.execute(sessions.insert().values({**row._mapping, "digest": sign_in._digest("mine")}))
    assert [secret for secret in (ANN["token"], session_id) if secret in str(row)] == []
    assert ANN["token"] not in session_id
    assert {await status(site, guess) for guess in (ANN["token"], row.digest, row.token_mac, "mine")} == {401}


async def test_a_session_ends_after_its_lifetime(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(clock=clock).client() as runtime:
        site = Dashboard(runtime, authorize=Tokens(TOKENS), session_lifetime=600)
        session_id = await signed_in(site)
        await clock.advance(599)
        assert await status(site, session_id) == 200
        await clock.advance(2)
        assert await status(site, session_id) == 401
        for _ in range(105):
            await signed_in(site)
        async with runtime.store.engine.connect() as connection:
            assert len((await connection.execute(select(sessions))).all()) == 100


async def test_a_session_follows_its_token(shop: Shop, tmp_path: Path) -> None:
    path, ann = tmp_path / "tokens.toml", f'[ann]\ntoken = "{ANN["token"]}"\n'
    path.write_text(ann)
    site = Dashboard(shop.runtime, authorize=Tokens.read(path))
    session_id = await signed_in(site)
    assert await status(site, session_id, "/audit") == 200
    path.write_text(ann + 'role = "support"\n')
    assert [await status(site, session_id, "/audit"), await status(site, session_id)] == [403, 200]
    for changed in (ann.replace("0123", "45678"), "", "nonsense"):
        path.write_text(changed)
        assert await status(site, session_id) == 401


@pytest.mark.parametrize(
    ("headers", "is_secure"),
    [
        ({}, False),
        ({"x-forwarded-proto": "http"}, False),
        ({"x-forwarded-proto": "https"}, True),
        ({"forwarded": "for=203.0.113.7;proto=https"}, True),
        ({"origin": "https://jobs.test", "sec-fetch-site": "same-origin"}, True),  # the proxy adds nothing
    ],
)
async def test_the_cookie_is_secure_behind_a_proxy_with_tls(
    shop: Shop, headers: dict[str, str], is_secure: bool
) -> None:
    browser = browser_on(Dashboard(shop.runtime, authorize=Tokens(TOKENS)), "10.0.0.2")
    assert ("; Secure" in (await browser.post("/signin", data=ANN, headers=headers)).headers["set-cookie"]) is is_secure


async def test_wrong_tokens_are_slowed_and_logged(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    browser = browser_on(Dashboard(shop.runtime, authorize=Tokens(TOKENS)), "203.0.113.7")
    assert (await browser.get("/runs")).status_code == 401  # no token is no wrong token
    began = time.monotonic()
    assert (await browser.post("/signin", data={"token": "a-guess"})).status_code == 401
    for path in ("/runs", "/api/v1/runs"):
        assert (await browser.get(path, headers={"authorization": "Bearer a-guess"})).status_code == 401
    assert time.monotonic() - began > 0.65  # a slow machine only takes longer
    entries = [one async for one in shop.runtime.audit.export()]
    assert [(one.action, one.via) for one in entries] == [("refused", via) for via in ("dashboard", "dashboard", "api")]
    assert "wrong token number 3 from 203.0.113.7" in caplog.text
    assert "a-guess" not in caplog.text + str(entries)


async def test_a_flood_of_wrong_tokens_is_bounded_and_locks_nobody_out(
    shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"FIRST_DELAY_SECONDS": 3600, "LONGEST_DELAY_SECONDS": 3600, "MOST_ADDRESSES": 20}.items():
        monkeypatch.setattr(sign_in, name, value)
    monkeypatch.setattr(sign_in, "MOST_ENTRIES", 25)
    site = Dashboard(shop.runtime, authorize=Tokens(TOKENS))
    guess = {"authorization": "Bearer a-guess"}
    flood = [
        asyncio.create_task(browser_on(site, f"10.0.0.{n % 60}").get("/api/v1/runs", headers=guess)) for n in range(180)
    ]
    waiting = {*flood}
    while len(waiting) > sign_in.MOST_WAITING:
        _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    assert (await browser_on(site, "10.0.0.1").post("/signin", data=ANN)).status_code == 303
    assert len(await shop.runtime.audit.list(action="refused")) == caplog.text.count("wrong token") == 25
    assert len(site._wrong_tokens._counts) == 21
    for task in waiting:
        task.cancel()
    await asyncio.wait(flood)


async def test_a_login_of_the_application_works_beside_tokens(shop: Shop) -> None:
    def own(request: Request) -> User | None:
        return User(name="dan", role="viewer") if request.headers.get("authorization") == "Bearer its-own" else None

    site = Dashboard(shop.runtime, authorize=[Tokens(TOKENS), own], login_url="/login?next={next}")
    page = (await browser_on(site).get("/runs")).text
    assert ('href="/login?next=%2Fruns"' in page, "Your token" in page) == (True, True)
    page = (await browser_on(site).get("/runs", headers={"authorization": "Bearer its-own"})).text
    assert ("No run matches" in page, "Sign out" in page) == (True, False)
    assert await status(site, await signed_in(site)) == 200
    assert await shop.runtime.audit.list(action="refused") == []


async def test_without_the_store_no_session_gets_in(shop: Shop) -> None:
    site = Dashboard(shop.runtime, authorize=Tokens(TOKENS))
    session_id = await signed_in(site)
    async with shop.runtime.store.engine.begin() as connection:
        await connection.execute(text("DROP TABLE actorjobs_sessions"))
    assert [await status(site, session_id, path) for path in ("/runs", "/api/v1/runs")] == [503, 503]
