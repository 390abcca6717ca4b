"""Tests for batches and chains on the command line, executed by a burst worker."""

from __future__ import annotations

import asyncio
import re

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model.run import new_id
from tests.cli.conftest import Cli, Shell
from tests.support.waiting import TIMEOUT_SECONDS


class Mail(BaseModel):
    email: str


welcome = aj.JobRef("mail:welcome", Mail, str, queue="emails")


async def dispatch_batch_and_chain() -> tuple[str, str]:
    """Dispatch a batch and a chain that each contain a run that will be dead-lettered."""
    async with aj.Runtime().client() as runtime:
        callback = welcome.envelope(Mail(email="done"))
        async with runtime.batch("import", then=callback, catch=callback) as batch:
            for email in ("ada", "bad"):
                await batch.dispatch(welcome, Mail(email=email))
        links = (welcome.step(Mail(email="eve")), welcome.step(), welcome.step(Mail(email="bad")), welcome.step())
        return batch.id, (await aj.chain(*links).dispatch()).id


@pytest.mark.long
def test_burst_worker_runs_dependents_and_batches_can_be_managed(shell: Shell, cli: Cli) -> None:
    batch, last = asyncio.run(dispatch_batch_and_chain())
    for _ in range(2):  # The failing run's retry may not be due before the first worker exits.
        assert shell("worker", "--burst").returncode == 0
    [listed] = cli.json("batches", "list", "--name", "import")
    assert (listed["id"], listed["state"], listed["done"], listed["failed"], listed["total"]) == (
        batch,
        "failed",
        1,
        1,
        2,
    )
    details = cli.json("batches", "show", batch)
    assert [run["state"] for run in details["callbacks"]] == ["succeeded"]
    [dead] = details["dead_lettered"]
    assert [run["id"] for run in cli.json("runs", "list", "--batch", batch, "--state", "dead_lettered")["runs"]] == [
        dead["id"]
    ]
    assert sum(finding["message"].endswith(", blocking 1 other run") for finding in cli.json("doctor")["findings"]) == 1
    status, output, _ = cli("runs", "explain", last)
    assert status == 0
    assert "which was dead-lettered.\n  Recover it as `actorjobs runs explain" in output, output
    [canceled] = cli.json("batches", "cancel", batch, "--reason", "enough")
    assert canceled["state"] == "failed"
    assert cli.json("batches", "retry", batch)[0]["state"] == "running"
    assert cli("batches", "show", "nonsense")[0] == 1


async def cancel_separately() -> tuple[str, list[str]]:
    """Cancel a member, a nested batch's member, and an adopted run. Return the batch's ID and theirs."""
    async with aj.Runtime().client() as runtime:
        keyed = welcome.options(idempotency_key="eve")
        handles = [await keyed.dispatch(Mail(email="eve"))]
        async with runtime.batch("import") as batch, batch.batch("part") as inner:
            await batch.dispatch(keyed, Mail(email="eve"))
            handles += [await group.dispatch(welcome, Mail(email="ada")) for group in (batch, inner)]
        for handle in handles:
            await handle.cancel()
        return batch.id, [handle.id for handle in handles]


def find_commands(message: str) -> list[list[str]]:
    return [command.split() for command in re.findall("`([^`]+)`", message)]


def test_retry_names_the_commands_that_restore_separately_canceled_runs(cli: Cli, empty_store: None) -> None:
    batch, _ = asyncio.run(cancel_separately())
    status, _, note = cli("batches", "retry", batch)
    assert (status, cli.json("runs", "count")["canceled"]) == (0, 3)
    assert "3 runs canceled for another reason" in note
    for command in find_commands(note):
        assert cli(*command, "--yes")[0] == 0
    assert cli.json("runs", "count")["queued"] == 3


@pytest.mark.slow_variants
@pytest.mark.parametrize("choice", ["force", "cancel"])
def test_refused_deletion_names_two_ways_out(cli: Cli, empty_store: None, choice: str) -> None:
    _, [*_, run_id] = asyncio.run(cancel_separately())
    status, _, error = cli("runs", "delete", run_id)
    assert status == 1
    force, cancel = find_commands(error)
    for command in [force] if choice == "force" else [cancel, ["runs", "delete", run_id]]:
        assert cli(*command)[0] == 0
    assert cli.json("runs", "count")["canceled"] == 2


async def create_many_batches() -> None:
    """Create a batch for the tenant acme, followed by a thousand other batches."""
    async with aj.Runtime().client() as runtime:
        async with runtime.batch("import", tenant="acme", then=welcome.envelope(Mail(email="acme"))) as batch:
            await batch.dispatch(welcome.options(delay=3600), Mail(email="ada"))
        await asyncio.gather(*(runtime.store.batches.open(new_id(), "other") for _ in range(1000)))


async def sweep() -> tuple[int, int]:
    """Advance all batches, then count acme's batches and all runs."""
    async with aj.Runtime().client() as runtime:
        await runtime.store.dependencies.sweep()
        return await runtime.store.batches.count("acme"), len(await runtime.runs.list())


@pytest.mark.slow
def test_purging_a_tenant_dispatches_no_callback_of_its_oldest_batch(cli: Cli) -> None:
    asyncio.run(create_many_batches())
    assert "0 schedules and 1 batch." in cli("tenants", "purge", "acme", "--dry-run")[2]
    assert asyncio.run(sweep()) == (1, 1)
    assert cli("tenants", "purge", "acme", "--yes")[0] == 0
    assert asyncio.run(sweep()) == (0, 0)


async def perform_first_link() -> list[str]:
    """Dispatch a chain, and return the IDs of its succeeded link and of the link that waits."""

    @aj.job("mail:send")
    async def send(*, snoozes: bool) -> None:
        if snoozes:
            raise aj.Snooze(3600)

    async with aj.Runtime(jobs=[send]) as runtime:
        chain = await aj.chain(send.step(snoozes=False), send.step(snoozes=True)).dispatch()
        [first] = [run for run in await runtime.runs.list() if run.id != chain.id]
        await runtime.runs.wait(first.id, TIMEOUT_SECONDS)
        return [first.id, chain.id]


def test_late_cancellation_names_the_active_link(cli: Cli, empty_store: None) -> None:
    first_id, active_id = asyncio.run(perform_first_link())
    _, output, note = cli("runs", "cancel", first_id, "--yes")
    assert f"Nothing was canceled, because run {first_id} has succeeded." in output + note
    assert f"Its chain has continued with run {active_id}" in output + note


def test_batch_retry_accepts_force(cli: Cli, empty_store: None) -> None:
    batch, _ = asyncio.run(dispatch_batch_and_chain())
    cli("batches", "cancel", batch)
    assert cli.json("batches", "retry", batch, "--force")[0]["canceled"] == 0
