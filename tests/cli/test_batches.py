"""Batches and chains on the command line, performed by a worker that ends when nothing is due."""

from __future__ import annotations

import asyncio

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model.run import new_id
from tests.cli.conftest import Here, Shell


class Mail(BaseModel):
    email: str


welcome = aj.JobRef("mail:welcome", Mail, str, queue="emails")


async def fill() -> tuple[str, str]:
    """A batch with a dead letter, and a chain behind another one."""
    async with aj.Runtime().client() as runtime:
        done = welcome.envelope(Mail(email="done"))
        async with runtime.batch("import", then=done, catch=done) as batch:
            for email in ("ada", "bad"):
                await batch.dispatch(welcome, Mail(email=email))
        steps = (welcome.step(Mail(email="eve")), welcome.step(), welcome.step(Mail(email="bad")), welcome.step())
        return batch.id, (await aj.chain(*steps).dispatch()).id


@pytest.mark.long
def test_a_burst_performs_what_waits_for_others_and_the_rest_is_steered(shell: Shell, here: Here) -> None:
    batch, last = asyncio.run(fill())
    for _ in range(2):  # the retry of a dead letter may not be due when the first one ends
        assert shell("worker", "--burst").returncode == 0
    [shown] = here.json("batches", "list", "--name", "import")
    assert (shown["id"], shown["state"], shown["done"], shown["failed"], shown["total"]) == (batch, "failed", 1, 1, 2)
    found = here.json("batches", "show", batch)
    assert [run["state"] for run in found["callbacks"]] == ["succeeded"]
    [dead] = found["dead_lettered"]
    assert [run["id"] for run in here.json("runs", "list", "--batch", batch, "--state", "dead_lettered")["runs"]] == [
        dead["id"]
    ]
    [waits] = [one for one in here.json("doctor")["findings"] if one["check"] == "dependencies"]
    assert waits["message"].startswith("1 runs wait for ")
    status, output, _ = here("runs", "explain", last)
    assert (status, "which is dead_lettered: retry that one, or cancel this one" in output) == (0, True)
    [canceled] = here.json("batches", "cancel", batch, "--reason", "enough")
    assert canceled["state"] == "failed"
    assert here.json("batches", "retry", batch)[0]["state"] == "running"
    assert here("batches", "show", "nonsense")[0] == 1


async def many_batches() -> None:
    """One of the tenant acme, and a thousand newer ones."""
    async with aj.Runtime().client() as runtime:
        async with runtime.batch("import", tenant="acme", then=welcome.envelope(Mail(email="acme"))) as batch:
            await batch.dispatch(welcome.options(delay=3600), Mail(email="ada"))
        await asyncio.gather(*(runtime.store.batches.open(new_id(), "other") for _ in range(1000)))


async def sweep() -> tuple[int, int]:
    """How many batches and runs are left after the next steps of all batches."""
    async with aj.Runtime().client() as runtime:
        await runtime.store.dependencies.sweep()
        return await runtime.store.batches.count("acme"), len(await runtime.runs.list())


def test_the_oldest_batch_of_a_purged_tenant_calls_nobody(here: Here) -> None:
    asyncio.run(many_batches())
    assert "0 schedules and 1 batches" in here("tenants", "purge", "acme", "--dry-run")[2]
    assert asyncio.run(sweep()) == (1, 1)
    assert here("tenants", "purge", "acme", "--yes")[0] == 0
    assert asyncio.run(sweep()) == (0, 0)
