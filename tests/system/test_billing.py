"""Run `examples/billing`, and audit its payment provider and its ledger."""

from __future__ import annotations

import asyncio
import random
import signal
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from pydantic import BaseModel
from sqlalchemy import Row, text

import actorjobs as aj
from tests.brokers.topologies import forget
from tests.integrations.serving import serving
from tests.store.databases import create_database, drop_database
from tests.support import ROOT
from tests.support.waiting import polling, until
from tests.system.support.fleet import Fleet, Worker, choose_seed

EXAMPLES = ROOT / "examples"
IMPORT_PATH = {"PYTHONPATH": str(EXAMPLES)}
CHARGE = "billing:charge"
DUNNING = "billing:collect"
TENANTS = ("acme", "globex", "initech")
WORKERS = 2
TICK = "2030-02-01T00:00:00+01:00"
UNFINISHED = ("scheduled", "queued", "running", "retrying")

BEFORE_OUTAGE = {
    "ada": ["visa"],
    "alan": ["declined", "visa"],
    "barbara": ["declined", "declined-too"],
    "donald": ["visa-timeout", "mastercard"],
    "edsger": ["visa-kill", "mastercard"],
}
"""The cards of each tenant's first customers. `FaultyGateway` stalls the last two."""
DURING_OUTAGE = {
    "frances": ["visa"],
    "grace": ["visa-lost", "mastercard"],
    "john": ["declined", "visa"],
    "ken": ["declined-lost", "visa"],
    "leslie": ["declined"],
}
"""The cards of the customers who are billed while the provider is down."""


class NoArguments(BaseModel): ...


START_BILLING = aj.JobRef("billing:start", NoArguments, None)


async def query(runtime: aj.Runtime, statement: str) -> Sequence[Row[Any]]:
    async with runtime.store.engine.connect() as connection:
        return (await connection.execute(text(statement))).all()


async def audit(runtime: aj.Runtime, charges: Sequence[Mapping[str, Any]]) -> None:
    """Assert that a paid invoice has one charge and one ledger entry, and that others have none."""
    charged = defaultdict(list)
    for charge in charges:
        if charge["status"] == "succeeded":
            charged[charge["parameters"]["invoice_id"]].append((charge["id"], charge["parameters"]["cents"]))
    booked = defaultdict(list)
    for entry in await query(runtime, "SELECT * FROM ledger"):
        booked[entry.invoice_id].append((entry.charge_id, entry.cents))
    paid = {row.id: row.cents for row in await query(runtime, "SELECT * FROM invoices WHERE status = 'paid'")}

    assert {invoice: items for invoice, items in charged.items() if len(items) > 1} == {}, "Duplicate charges"
    assert {invoice: items for invoice, items in booked.items() if len(items) > 1} == {}, "Duplicate ledger entries"
    assert booked == charged
    assert {invoice: cents for invoice, [(_, cents)] in booked.items()} == paid


async def get_statuses(runtime: aj.Runtime) -> dict[tuple[str, str], str]:
    """Return the status of each invoice, by tenant and customer."""
    return {(row.tenant, row.customer): row.status for row in await query(runtime, "SELECT * FROM invoices")}


@pytest.fixture
async def servers(postgres_server: str, rabbitmq_server: str) -> AsyncIterator[dict[str, str]]:
    """Yield the settings for PostgreSQL and RabbitMQ, with a new database and namespace."""
    url = await create_database(postgres_server)  # The shared database would keep the example's tables.
    namespace = f"billing-{uuid4().hex[:12]}"
    yield {
        "ACTORJOBS_STORE_URL": url,
        "ACTORJOBS_BROKER_URL": rabbitmq_server,
        "ACTORJOBS_NAMESPACE": namespace,
    }
    await forget(rabbitmq_server, namespace, ("default", "payments"))
    await drop_database(postgres_server, url)


async def check_one_command(directory: Path, settings: dict[str, str]) -> None:
    """Run `python -m billing`, audit its three invoices, and query the status endpoint."""
    store = settings.get("ACTORJOBS_STORE_URL", f"sqlite:///{directory}/actorjobs.db")
    expected = {("acme", "ada"): "paid", ("acme", "alan"): "paid", ("globex", "grace"): "past_due"}
    async with (
        serving(["-m", "billing"], directory, IMPORT_PATH | settings) as service,
        aj.Runtime(store=store).client() as runtime,
    ):
        async for _ in polling():
            if await get_statuses(runtime) == expected:
                break
        provider_url = f"http://127.0.0.1:{(service.http.base_url.port or 0) + 1}"
        await audit(runtime, (await service.http.get(f"{provider_url}/charges")).json())

        [(month,)] = await query(runtime, "SELECT DISTINCT month FROM invoices")
        path = f"/customers/grace/invoices/{month}"
        invoice = (await service.http.get(path, headers={"X-Tenant": "globex"})).json()
        assert (invoice["cents"], invoice["status"]) == (9900, "past_due")
        assert invoice["dunning"] in UNFINISHED
        assert (await service.http.get(path, headers={"X-Tenant": "acme"})).status_code == 404
        assert (await service.http.get(path)).status_code == 401

        assert await service.stop() == 0, service.output
        assert "Traceback" not in service.output


@pytest.mark.slow
async def test_one_command_bills_the_customers_on_sqlite(tmp_path: Path) -> None:
    await check_one_command(tmp_path, {})


@pytest.mark.long
async def test_one_command_bills_the_customers_on_servers(servers: dict[str, str], tmp_path: Path) -> None:
    await check_one_command(tmp_path, servers)


class FaultyGateway:
    """A proxy that injects faults between the workers and the provider.

    Attributes:
        is_down: Whether every request fails. A card that ends in "-lost" reaches the
            provider first.
        stalled_cards: The cards whose requests reach the provider, but get no response.
        stalled_invoices: The invoices for which a response has been withheld, by card.
    """

    def __init__(self, provider: httpx.AsyncClient) -> None:
        self._provider = provider
        self.is_down = False
        self.stalled_cards: set[str] = set()
        self.stalled_invoices: defaultdict[str, set[str]] = defaultdict(set)

    async def handle(self, request: web.BaseRequest) -> web.Response:
        charge = await request.json()
        if self.is_down and not charge["card"].endswith("-lost"):
            return web.Response(status=503)
        headers = {"Idempotency-Key": request.headers["Idempotency-Key"]}
        response = await asyncio.shield(self._provider.post("/charges", json=charge, headers=headers))
        if self.is_down:
            return web.Response(status=504)
        if charge["card"] in self.stalled_cards:
            self.stalled_invoices[charge["card"]].add(charge["invoice_id"])
            await asyncio.Future()  # The server cancels this handler when the client disconnects.
        return web.json_response(response.json(), status=response.status_code)


@dataclass
class Deployment:
    """The billing service with its workers and provider, and an operator's runtime."""

    runtime: aj.Runtime
    service: httpx.AsyncClient
    provider: httpx.AsyncClient
    gateway: FaultyGateway
    fleet: Fleet

    async def bill(self, customers: Mapping[str, list[str]]) -> None:
        """Subscribe the customers to every tenant, and bill them for `TICK`."""
        for number, tenant in enumerate(TENANTS, start=1):
            for customer, cards in customers.items():
                path = f"/customers/{customer}/subscription"
                terms = {"cents": 1000 * number + len(customer), "cards": cards}
                (await self.service.put(path, json=terms, headers={"X-Tenant": tenant})).raise_for_status()
        await self.runtime.dispatch(START_BILLING.envelope(NoArguments(), meta={"tick": TICK}))

    async def list_runs(self, **criteria: Any) -> list[aj.types.Run]:
        """Return the matching runs in an order that is the same for every test run."""
        rows = await query(self.runtime, "SELECT * FROM invoices")
        customers = {row.id: row.customer for row in rows}
        runs = await self.runtime.runs.list(limit=1000, **criteria)
        return sorted(runs, key=lambda run: (run.job, run.tenant, customers.get(run.payload.get("invoice_id"), "")))

    async def list_charges(self) -> list[dict[str, Any]]:
        return list((await self.provider.get("/charges")).json())

    async def wait_until_finished(self) -> None:
        """Wait for every run to finish, skipping backoffs and the days between dunning rounds."""
        runs = self.runtime.runs
        async for _ in polling():
            # Unlike `runs.list`, one query can't miss a run that another run has just dispatched.
            unfinished = await query(self.runtime, f"SELECT id FROM actorjobs_runs WHERE state IN {UNFINISHED}")
            if not unfinished:
                return
            await runs.reschedule_many(job="billing:*")
            for run_id in (str(row.id) for row in unfinished):
                if any(step.kind == "sleep" and step.state == "pending" for step in await runs.steps(run_id)):
                    with suppress(aj.RunStateConflict):  # The run isn't suspended yet, or has resumed.
                        await runs.reschedule(run_id, datetime.now(UTC))

    async def repeat_failed_attempts(self) -> None:
        """Start every failed run again, even if a slow machine has used up its attempts."""
        await self.runtime.runs.reschedule_many(job="billing:*")
        await self.runtime.runs.retry_many(job="billing:*")

    async def kill(self, worker: Worker) -> None:
        """Kill a worker with SIGKILL, and wait for its replacement to start."""
        worker.kill()
        assert await worker.wait() == -signal.SIGKILL
        await self.fleet.replace_dead()
        await until(lambda: len(self.fleet.started) == WORKERS)


@pytest.fixture
async def deployment(
    servers: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Deployment]:
    monkeypatch.syspath_prepend(EXAMPLES)  # The workers inherit the import path and the environment.
    for name, value in servers.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("ACTORJOBS_COUNT_LOST_ATTEMPTS", "false")  # Repeated kills would delay a run for minutes.
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        provider = await enter(serving(["-m", "billing.provider"], tmp_path, IMPORT_PATH))
        service = await enter(serving(["-m", "billing.service"], tmp_path, IMPORT_PATH | servers))
        runtime = await enter(aj.Runtime().client())
        gateway = FaultyGateway(provider.http)
        server = await enter(RawTestServer(gateway.handle))
        fleet = Fleet("billing.service:runtime", {"PROVIDER_URL": str(server.make_url(""))}, tmp_path)
        stack.push_async_callback(fleet.stop)
        for _ in range(WORKERS):
            await fleet.start()
        await until(lambda: len(fleet.started) == WORKERS)
        await runtime.schedules.pause("billing:monthly")  # A real month could end during the test.
        yield Deployment(runtime, service.http, provider.http, gateway, fleet)


async def find_stalled_runs(deployment: Deployment, card: str) -> list[aj.types.Run]:
    """Wait until the provider has charged this card for every tenant, and return the runs."""
    async for _ in polling():
        if len(deployment.gateway.stalled_invoices[card]) == len(TENANTS):
            break
        await deployment.repeat_failed_attempts()
    runs = await deployment.list_runs(job=CHARGE, payload={"card": card})
    assert len(runs) == len(TENANTS)
    return runs


async def kill_workers_after_charging(deployment: Deployment) -> None:
    """Kill workers until each stalled charge has lost an attempt."""
    for run in await find_stalled_runs(deployment, "visa-kill"):
        async for _ in polling():
            attempts = await deployment.runtime.runs.attempts(run.id)
            if any(attempt.outcome == "lost" for attempt in attempts):
                break
            for worker in list(deployment.fleet.processes):
                if attempts[-1].outcome == "running" and f"-{worker.pid}-" in str(attempts[-1].worker):
                    await deployment.kill(worker)
            await deployment.repeat_failed_attempts()
    deployment.gateway.stalled_cards.remove("visa-kill")


async def time_out_after_charging(deployment: Deployment) -> None:
    """Withhold the responses until each stalled charge has timed out."""
    for run in await find_stalled_runs(deployment, "visa-timeout"):
        async for _ in polling():
            errors = (await deployment.runtime.runs.get(run.id)).errors
            if any(error.name == "TimeoutError" for error in errors):
                break
            await deployment.repeat_failed_attempts()
    deployment.gateway.stalled_cards.remove("visa-timeout")


async def cause_outage(deployment: Deployment) -> None:
    """Bill more customers while the provider is down, until all of their runs are dead letters."""
    deployment.gateway.is_down = True
    await deployment.bill(DURING_OUTAGE)
    await deployment.wait_until_finished()
    deployment.gateway.is_down = False

    statuses = await get_statuses(deployment.runtime)
    assert {statuses[tenant, customer] for tenant in TENANTS for customer in DURING_OUTAGE} == {"needs_review"}
    dead_letters = Counter(run.job for run in await deployment.list_runs(state="dead_lettered"))
    assert dead_letters == dict.fromkeys((CHARGE, DUNNING), len(TENANTS) * len(DURING_OUTAGE))
    cards = Counter(charge["parameters"]["card"] for charge in await deployment.list_charges())
    assert cards["visa-lost"] == cards["declined-lost"] == len(TENANTS)


async def recover_in_random_order(deployment: Deployment, rng: random.Random) -> None:
    """Retry or replay the dead letters, singly and in bulk, and kill a worker meanwhile."""
    runs = deployment.runtime.runs

    async def recover(action: Callable[[str], Awaitable[object]], run_id: str) -> None:
        run = await runs.get(run_id)
        if run.state == "dead_lettered" and run.replayed_as is None:
            with suppress(aj.RunStateConflict):  # Refusals are expected. The audit judges the outcome.
                await action(run_id)

    # Every plan starts with the worst case, which replays a dunning run and also recovers its charge.
    # If the replay were accepted, it would dispatch another charge, and both would book the payment.
    charge = rng.choice(await deployment.list_runs(state="dead_lettered", payload={"card": "visa-lost"}))
    assert charge.parent is not None
    opening: list[Callable[[], Awaitable[object]]] = [
        partial(recover, runs.replay, charge.parent),
        partial(recover, rng.choice((runs.retry, runs.replay)), charge.id),
    ]
    others: list[Callable[[], Awaitable[object]]] = [lambda: deployment.kill(rng.choice(deployment.fleet.processes))]
    for run in await deployment.list_runs(state="dead_lettered"):
        others.append(partial(recover, rng.choice((runs.retry, runs.replay)), run.id))
    for tenant in TENANTS:
        for action in (runs.retry_many, runs.replay_many):
            job = rng.choice((CHARGE, DUNNING, "billing:*"))
            others.append(partial(action, tenant=tenant, job=job, limit=rng.randint(2, 6)))
    rng.shuffle(opening)
    rng.shuffle(others)

    for operation in (*opening, *others):
        await operation()
        if rng.random() < 0.2:  # The other operations race with the runs that were just recovered.
            await deployment.wait_until_finished()
    await deployment.wait_until_finished()


async def retry_dead_letters(deployment: Deployment) -> None:
    """Follow the example's README until no dead letter is left to retry."""
    await deployment.wait_until_finished()
    async for _ in polling():
        if not (await deployment.runtime.runs.retry_many(job="billing:*")).done:
            return
        await deployment.wait_until_finished()


@pytest.mark.long
async def test_each_invoice_is_charged_and_booked_once_despite_faults(deployment: Deployment) -> None:
    seed = choose_seed()
    print(f"ACTORJOBS_CRASH_SEED={seed}")

    deployment.gateway.stalled_cards = {"visa-kill", "visa-timeout"}
    await deployment.bill(BEFORE_OUTAGE)
    await kill_workers_after_charging(deployment)
    await time_out_after_charging(deployment)
    await retry_dead_letters(deployment)
    await cause_outage(deployment)
    await recover_in_random_order(deployment, random.Random(seed))
    await retry_dead_letters(deployment)

    charges = await deployment.list_charges()
    await audit(deployment.runtime, charges)
    expected = {
        (tenant, customer): "uncollectible" if all(card.startswith("declined") for card in cards) else "paid"
        for tenant in TENANTS
        for customer, cards in (BEFORE_OUTAGE | DURING_OUTAGE).items()
    }
    assert await get_statuses(deployment.runtime) == expected
    assert await query(deployment.runtime, "SELECT DISTINCT month FROM invoices") == [("2030-02",)]
    declined = {charge["parameters"]["card"] for charge in charges if charge["status"] == "declined"}
    assert declined == {"declined", "declined-too", "declined-lost"}
    assert await deployment.list_runs(state="dead_lettered", replayed=False) == []
