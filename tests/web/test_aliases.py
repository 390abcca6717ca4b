"""The dashboard and the admin API accept the ID of a deferred run that has joined another run."""

from __future__ import annotations

import pytest

import actorjobs as aj
from tests.features.duplicates.test_deferred_runs import leave_deferred, save, sweep
from tests.web.auth.test_permissions import Users

pytestmark = pytest.mark.slow


async def test_alias_leads_to_its_run_but_is_not_listed(postgres_url: str) -> None:
    runtime = aj.Runtime(store=postgres_url, jobs=[save])
    async with runtime.client():
        users = Users(runtime)
        holder = await save.dispatch("old")
        alias = await leave_deferred(runtime, save.envelope("new"))
        await sweep(runtime)

        assert holder.id in await users.shop.text(f"/runs/{alias}")
        assert (await users.request("GET", f"/api/v1/runs/{alias}")).json()["id"] == holder.id
        assert alias not in (await users.request("GET", "/api/v1/runs")).text
        canceled = (await users.request("POST", f"/api/v1/runs/{alias}/cancel", {})).json()
        assert (canceled["id"], canceled["state"]) == (holder.id, "canceled")
