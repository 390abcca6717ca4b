"""The authorization and auditing of changes to schedules."""

from __future__ import annotations

import actorjobs as aj
from tests.conftest import MakeRuntime


@aj.job("test:report")
async def report() -> None: ...


async def test_each_change_is_authorized_and_audited_for_the_tenant(make_runtime: MakeRuntime) -> None:
    actions: list[str] = []

    class Recorder:
        def allows(self, access: aj.types.Access) -> bool:
            if (access.resource, access.tenant) == ("schedule", "acme"):
                actions.append(access.action)
            return True

    async with make_runtime(report, clock=aj.VirtualClock(), policy=Recorder()) as runtime:
        await runtime.schedules.put(aj.Schedule("a", job=report.options(tenant="acme", delay=9), cron="@daily"))
        await runtime.schedules.pause("a", reason="upgrade")
        await runtime.schedules.resume("a")
        run = await runtime.schedules.run_now("a")
        assert (await runtime.schedules.get("a")).last_run == run.id
        await runtime.schedules.delete("a")
        assert actions == ["enqueue", "pause", "pause", "read", "read", "read", "delete"]
        entries = list(reversed(await runtime.audit.list()))
    assert {entry.tenant for entry in entries} == {"acme"}
    assert [(entry.action, entry.reason, entry.runs) for entry in entries] == [
        ("put", None, None),
        ("pause", "upgrade", None),
        ("resume", None, None),
        ("run now", None, 1),
        ("delete", None, None),
    ]
