"""Tests for which limit keys, idempotency keys, and tags an operator sees."""

from __future__ import annotations

import pytest

import actorjobs as aj
from actorjobs._jobs.limits.secret_keys import LimitKeyRedactor, is_redacted_key
from actorjobs._runtime.runtime import get_admin
from actorjobs._store.context import MAX_LISTED_BYTES


@pytest.mark.parametrize(
    ("key", "is_secret"),
    [
        ("job@sync/account=acme", False),
        ("job@sync/account=cus_9f8e7d6c5b", False),
        ("host=a.example.com", False),
        ("job@sync/api_key/region=abc/eu", True),
        ("vendor=sk_9f8e7d6c5b", True),
    ],
)
def test_unknown_limit_is_judged_by_its_name_and_value(key: str, is_secret: bool) -> None:
    assert is_redacted_key(LimitKeyRedactor().redact(key)) == is_secret


async def test_function_hides_its_key_only_if_it_may_read_a_secret(sqlite_url: str) -> None:
    limits = [
        aj.Concurrency(1, key="host", by=lambda payload: payload["host"]),
        aj.Concurrency(1, key="page", by=lambda payload: payload["page_token"]),
        aj.Concurrency(1, key="last", by=lambda payload: max(payload.values())),
    ]

    @aj.job("shown:hook", limits=limits)
    async def hook(host: str, page_token: str) -> None: ...

    async with aj.Runtime(store=sqlite_url, jobs=[hook]).client() as runtime:
        run = await runtime.runs.get((await hook.dispatch("a.example.com", "next")).id)
        [shown] = await get_admin(runtime).reports.redact_runs([run])
    assert [key for key in shown.limits if not is_redacted_key(key)] == ["host=a.example.com"]


async def test_large_run_keeps_its_tags_unless_a_worker_reports_secret_fields(sqlite_url: str) -> None:
    @aj.job("shown:plain", max_size=2 * MAX_LISTED_BYTES)
    async def plain(html: str) -> None: ...

    @aj.job("shown:secret", max_size=2 * MAX_LISTED_BYTES)
    async def secret(html: str, api_key: str = "abcd") -> None: ...

    async with aj.Runtime(store=sqlite_url, jobs=[plain, secret]) as worker:
        for job in (plain, secret):
            handle = await job.options(tags=["abcd"]).dispatch("x" * MAX_LISTED_BYTES)
            await worker.runs.wait(handle.id, 60)
        async with aj.Runtime(store=sqlite_url).client() as runtime:
            runs = await get_admin(runtime).reports.redact_runs(await runtime.runs.list())
    assert {run.job: run.tags for run in runs} == {"shown:plain": ("abcd",), "shown:secret": ()}
