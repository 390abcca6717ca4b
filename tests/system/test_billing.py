"""Run `examples/billing`, and audit its payment provider and its ledger."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from pydantic import BaseModel
from sqlalchemy import Row, text
from sqlalchemy.exc import IntegrityError

import actorjobs as aj
from tests.brokers.topologies import forget
from tests.integrations.serving import serving
from tests.store.databases import create_database, drop_database
from tests.support import ROOT
from tests.support.waiting import polling, until
from tests.system.support.fleet import Fleet, Worker, choose_seed

EXAMPLES = ROOT / "examples"
IMPORT_PATH = {"PYTHONPATH": os.pathsep.join([str(ROOT), str(EXAMPLES)])}
CHARGE = "billing:charge"
DUNNING = "billing:collect"
TENANTS = ("acme", "globex", "initech")
WORKERS = 2
COMMANDS = 40  # The number of random commands in each of the operator's three phases.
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
NEW_CARD = "amex"
BOOK_AGAIN = "INSERT INTO ledger (invoice_id, charge_id, cents) SELECT invoice_id, charge_id, cents FROM ledger"


class NoArguments(BaseModel): ...


START_BILLING = aj.JobRef("billing:start", NoArguments, None)


async def query(runtime: aj.Runtime, statement: str) -> Sequence[Row[Any]]:
    async with runtime.store.engine.connect() as connection:
        return (await connection.execute(text(statement))).all()


async def execute(runtime: aj.Runtime, statement: str) -> None:
    async with runtime.store.engine.begin() as connection:
        await connection.execute(text(statement))


async def audit(runtime: aj.Runtime, charges: Sequence[Mapping[str, Any]], unbooked: Collection[str] = ()) -> None:
    """Assert that a paid invoice has one charge and one ledger entry, and that others have none.

    The invoices in `unbooked` must instead have one charge and no ledger entry.
    """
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
    assert charged.keys() - booked.keys() == set(unbooked), "Unbooked charges"
    assert booked == {invoice: items for invoice, items in charged.items() if invoice not in unbooked}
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


async def charge_again(runtime: aj.Runtime, **changes: str) -> aj.types.Run:
    """Repeat a charge that has paid its invoice, with a new key, and return the finished run."""
    charges = await runtime.runs.list(job=CHARGE, state="succeeded", replayed=False, limit=1000)
    paid = next(run for run in charges if run.result == "paid")
    handle = await runtime.runs.replay(paid.id, again=True, payload=paid.payload | changes if changes else None)
    async for _ in polling():
        if (await handle.run()).state not in UNFINISHED:
            break
    return await handle.run()


async def check_one_command(directory: Path, settings: dict[str, str]) -> None:
    """Run `python -m billing`, and test its three invoices, safeguards, and status endpoint."""
    store = settings.get("ACTORJOBS_STORE_URL", f"sqlite:///{directory}/actorjobs.db")
    broker = settings.get("ACTORJOBS_BROKER_URL")
    namespace = settings.get("ACTORJOBS_NAMESPACE")
    expected = {("acme", "ada"): "paid", ("acme", "alan"): "paid", ("globex", "grace"): "past_due"}
    async with (
        serving(["-m", "billing"], directory, IMPORT_PATH | settings) as service,
        aj.Runtime(store=store, broker=broker, namespace=namespace).client() as runtime,
    ):
        async for _ in polling():
            if await get_statuses(runtime) == expected:
                break
        provider_url = f"http://127.0.0.1:{(service.http.base_url.port or 0) + 1}"
        charges = (await service.http.get(f"{provider_url}/charges")).json()
        await audit(runtime, charges)

        refused = await charge_again(runtime)
        assert (await service.http.get(f"{provider_url}/charges")).json() == charges
        assert refused.state == "dead_lettered"
        assert "is already paid" in refused.errors[-1].message
        with pytest.raises(IntegrityError, match="charge_id"):
            await execute(runtime, BOOK_AGAIN)
        await audit(runtime, charges)

        [(month,)] = await query(runtime, "SELECT DISTINCT month FROM invoices")
        path = f"/customers/grace/invoices/{month}"
        invoice = (await service.http.get(path, headers={"X-Tenant": "globex"})).json()
        assert (invoice["cents"], invoice["status"]) == (9900, "past_due")
        assert invoice["dunning"] in UNFINISHED
        assert (await service.http.get(path, headers={"X-Tenant": "acme"})).status_code == 404
        assert (await service.http.get(path)).status_code == 401

        assert await service.stop() == 0, service.output
        assert service.output.count("Traceback") == 1, service.output  # Only the refused charge has failed.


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
        responses: The number of the provider's responses that were delivered, by invoice.
    """

    def __init__(self, provider: httpx.AsyncClient) -> None:
        self._provider = provider
        self.is_down = False
        self.stalled_cards: set[str] = set()
        self.stalled_invoices: defaultdict[str, set[str]] = defaultdict(set)
        self.responses: Counter[str] = Counter()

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
        self.responses[charge["invoice_id"]] += 1
        return web.Response(body=response.content, status=response.status_code, content_type="application/json")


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

    async def list_runs_of(self, tenant: str, customer: str) -> list[aj.types.Run]:
        """Return the charges and dunning runs of a customer's invoice, oldest first."""
        invoices = {(row.tenant, row.customer): row.id for row in await query(self.runtime, "SELECT * FROM invoices")}
        runs = await self.runtime.runs.list(payload={"invoice_id": invoices[tenant, customer]})
        return sorted(runs, key=lambda run: run.id)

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
    """Yield a deployment without the example's safeguards, which would hide duplicates."""
    monkeypatch.syspath_prepend(EXAMPLES)  # The workers inherit the import path and the environment.
    for name, value in servers.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("ACTORJOBS_COUNT_LOST_ATTEMPTS", "false")  # Repeated kills would delay a run for minutes.
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        provider = await enter(serving(["-m", "billing.provider"], tmp_path, IMPORT_PATH))
        service = await enter(serving(["-m", "billing.service"], tmp_path, IMPORT_PATH | servers))
        charge_card = import_module("billing.service").charge_card  # An edit is validated against its job.
        runtime = await enter(aj.Runtime(jobs=[charge_card]).client())
        await execute(runtime, "ALTER TABLE ledger DROP CONSTRAINT ledger_charge_id_key")
        gateway = FaultyGateway(provider.http)
        server = await enter(RawTestServer(gateway.handle))
        environment = {"PROVIDER_URL": str(server.make_url(""))}
        fleet = Fleet("tests.system.support.unguarded_billing:runtime", environment, tmp_path)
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

    statuses = await get_statuses(deployment.runtime)
    assert {statuses[tenant, customer] for tenant in TENANTS for customer in DURING_OUTAGE} == {"needs_review"}
    dead_letters = Counter(run.job for run in await deployment.list_runs(state="dead_lettered"))
    assert dead_letters == dict.fromkeys((CHARGE, DUNNING), len(TENANTS) * len(DURING_OUTAGE))
    cards = Counter(charge["parameters"]["card"] for charge in await deployment.list_charges())
    assert cards["visa-lost"] == cards["declined-lost"] == len(TENANTS)


def is_outstanding(run: aj.types.Run) -> bool:
    """Return whether a run stands for work that has yet to be done."""
    return run.state != "succeeded" and run.replayed_as is None


@dataclass
class Withdrawal:
    """An invoice whose collection the operator has stopped.

    Attributes:
        jobs: The jobs whose outstanding runs were canceled or deleted.
        status: The invoice's status at that time.
        responses: The number of responses that the provider had delivered by then.
    """

    jobs: set[str]
    status: str
    responses: int


Command = Callable[[aj.types.Run], Coroutine[Any, Any, None]]


class Operator:
    """An operator who uses every ordinary command, but no override.

    Each command takes a run, and its bulk form selects runs like it. The operator records
    the intent of each accepted command, and ignores the run's resulting state.

    Attributes:
        withdrawals: The current withdrawals, by invoice.
        edited: The invoices whose outstanding charge was given `NEW_CARD`.
    """

    def __init__(self, deployment: Deployment, rng: random.Random) -> None:
        self._deployment = deployment
        self._runs = deployment.runtime.runs
        self._rng = rng
        self.withdrawals: dict[str, Withdrawal] = {}
        self.edited: set[str] = set()

    async def perform(self, command: Command, run: aj.types.Run) -> None:
        """Perform a command on the run's current state, and ignore a refusal."""
        self.check_withdrawals()  # This command may undo a withdrawal.
        if command in self._withdrawing_commands and not self._deployment.gateway.is_down:
            # If a cancellation raced with a charge that can succeed, the audit would have to accept either outcome.
            await self._deployment.wait_until_finished()
        try:
            run = await self._runs.get(run.id)
        except aj.RunNotFound:
            return
        label = f"{command.__name__}: {run.state} {run.job} {run.id} of invoice {run.payload['invoice_id']}"
        try:
            await command(run)
        except (aj.RunStateConflict, aj.DuplicateRun):
            print(f"Refused {label}")
        else:
            print(f"Accepted {label}")

    async def perform_at_random(self, customers: Collection[str]) -> None:
        """Perform random commands on the customers' runs, whatever their state."""
        for _ in range(COMMANDS):
            tenant = self._rng.choice(TENANTS)
            runs = await self._deployment.list_runs_of(tenant, self._rng.choice(list(customers)))
            if not runs:
                continue
            run = self._rng.choice(runs)
            commands: list[Command] = [self.retry, self.replay, self.reschedule]
            commands += [self.retry_many, self.replay_many, self.reschedule_many, self.retry_children]
            if run.job == CHARGE:  # The payload of a dunning run has nothing to correct.
                commands.append(self.edit)
            if tenant != TENANTS[-1]:  # Every seed must leave enough work to recover.
                commands += self._withdrawing_commands
            command = self._rng.choice(commands)
            for _ in range(self._rng.choice((1, 1, 2))):
                await self.perform(command, run)

    def check_withdrawals(self) -> None:
        """Assert that no invoice has been collected since its withdrawal."""
        for invoice, withdrawal in self.withdrawals.items():
            responses = self._deployment.gateway.responses[invoice]
            assert responses == withdrawal.responses, f"Withdrawn invoice {invoice} was collected"

    async def retry(self, run: aj.types.Run) -> None:
        await self._runs.retry(run.id)
        self._restore(run)

    async def replay(self, run: aj.types.Run) -> None:
        await self._runs.replay(run.id)
        self._restore(run)

    async def edit(self, run: aj.types.Run) -> None:
        await self._runs.replay(run.id, payload=run.payload | {"card": NEW_CARD})
        self._restore(run)
        if is_outstanding(run):
            self.edited.add(run.payload["invoice_id"])

    async def reschedule(self, run: aj.types.Run) -> None:
        await self._runs.reschedule(run.id, datetime.now(UTC))

    async def cancel(self, run: aj.types.Run, *, children: bool = False) -> None:
        outstanding = await self._list_outstanding(run)
        await self._runs.cancel(run.id, children=children)
        # A cancellation extends to a successor, unless the successor has undone an earlier cancellation.
        if run.state == "succeeded" or (run.state == "canceled" and run.replayed_as is not None):
            return
        jobs = {run.job, CHARGE} if children else {run.job}
        await self._withdraw([other for other in outstanding if other.job in jobs])

    async def cancel_with_children(self, run: aj.types.Run) -> None:
        await self.cancel(run, children=True)

    async def delete(self, run: aj.types.Run) -> None:
        await self._runs.delete(run.id)
        if is_outstanding(run):
            await self._withdraw([run])

    async def retry_many(self, run: aj.types.Run) -> None:
        await self._runs.retry_many(tenant=run.tenant, job=self._choose_jobs(run), limit=self._rng.randint(2, 6))

    async def replay_many(self, run: aj.types.Run) -> None:
        await self._runs.replay_many(tenant=run.tenant, job=self._choose_jobs(run), limit=self._rng.randint(2, 6))

    async def retry_children(self, run: aj.types.Run) -> None:
        await self._runs.retry_many(parent=run.parent if run.job == CHARGE else run.id)

    async def reschedule_many(self, run: aj.types.Run) -> None:
        await self._runs.reschedule_many(tenant=run.tenant, job=self._choose_jobs(run))

    async def cancel_many(self, run: aj.types.Run) -> None:
        job = self._choose_jobs(run)
        outstanding = await self._list_outstanding(run, job)
        await self._runs.cancel_many(job=job, payload={"invoice_id": run.payload["invoice_id"]})
        await self._withdraw(outstanding)

    async def delete_many(self, run: aj.types.Run) -> None:
        outstanding = await self._list_outstanding(run)
        await self._runs.delete_many(job=self._choose_jobs(run), payload={"invoice_id": run.payload["invoice_id"]})
        kept = {other.id for other in await self._list_outstanding(run)}  # A bulk deletion skips instead of refusing.
        await self._withdraw([other for other in outstanding if other.id not in kept])

    @property
    def _withdrawing_commands(self) -> list[Command]:
        return [self.cancel, self.cancel_with_children, self.cancel_many, self.delete, self.delete_many]

    def _choose_jobs(self, run: aj.types.Run) -> str:
        return self._rng.choice((run.job, "billing:*"))

    async def _list_outstanding(self, run: aj.types.Run, job: str = "billing:*") -> list[aj.types.Run]:
        """Return the outstanding runs of the same invoice as `run`."""
        runs = await self._runs.list(job=job, payload={"invoice_id": run.payload["invoice_id"]})
        return [other for other in runs if is_outstanding(other)]

    async def _withdraw(self, runs: Sequence[aj.types.Run]) -> None:
        statuses = {row.id: row.status for row in await query(self._deployment.runtime, "SELECT * FROM invoices")}
        for run in runs:
            invoice = run.payload["invoice_id"]
            withdrawal = Withdrawal(set(), statuses[invoice], self._deployment.gateway.responses[invoice])
            self.withdrawals.setdefault(invoice, withdrawal).jobs.add(run.job)

    def _restore(self, run: aj.types.Run) -> None:
        """Record that the operator has undone a cancellation, which takes the run's ID."""
        invoice = run.payload["invoice_id"]
        if is_outstanding(run) and invoice in self.withdrawals:
            self.withdrawals[invoice].jobs.discard(run.job)
            if not self.withdrawals[invoice].jobs:
                del self.withdrawals[invoice]


async def operate(deployment: Deployment, operator: Operator, rng: random.Random) -> None:
    """Use the operator's commands during and after the outage, and kill a worker meanwhile."""
    tenant = TENANTS[0]

    # Every seed starts with the worst cases. A second run would book the lost charge twice.
    dunning, lost = await deployment.list_runs_of(TENANTS[-1], "grace")
    await operator.perform(operator.replay, dunning)
    await operator.perform(operator.replay, lost)
    await operator.perform(operator.replay, lost)
    # A cancellation must reach a successor, and outlast the recovery.
    _, charge = await deployment.list_runs_of(tenant, "frances")
    await operator.perform(operator.replay, charge)
    await operator.perform(operator.cancel, charge)
    # A charge must not outlive its dunning run.
    dunning, _ = await deployment.list_runs_of(tenant, "grace")
    await operator.perform(operator.cancel, dunning)
    dunning, _ = await deployment.list_runs_of(tenant, "john")
    await operator.perform(operator.delete, dunning)
    await operator.perform_at_random(DURING_OUTAGE)

    await deployment.wait_until_finished()
    deployment.gateway.is_down = False

    # An edit of a charge that has meanwhile succeeded would charge a second card.
    _, charge = await deployment.list_runs_of(tenant, "ada")
    await operator.perform(operator.edit, charge)
    await operator.perform_at_random(DURING_OUTAGE)
    await deployment.kill(rng.choice(deployment.fleet.processes))
    await operator.perform_at_random(BEFORE_OUTAGE | DURING_OUTAGE)


async def retry_dead_letters(deployment: Deployment) -> None:
    """Follow the example's README until a retry changes nothing."""

    async def finish() -> dict[str, str]:
        await deployment.wait_until_finished()
        return {run.id: run.state for run in await deployment.list_runs() if run.job in (CHARGE, DUNNING)}

    async for _ in polling():
        before = await finish()
        await deployment.runtime.runs.retry_many(job="billing:*")
        if await finish() == before:
            return


def predict_status(invoice: Row[Any], operator: Operator) -> str:
    cards = (BEFORE_OUTAGE | DURING_OUTAGE)[invoice.customer]
    if invoice.id in operator.withdrawals:
        return operator.withdrawals[invoice.id].status
    if invoice.id in operator.edited:
        # An edit keeps the idempotency key, so the provider rejects it if the first card has used that key.
        return "needs_review" if cards[0].endswith("-lost") else "paid"
    return "uncollectible" if all(card.startswith("declined") for card in cards) else "paid"


async def audit_deployment(deployment: Deployment, operator: Operator) -> None:
    """Assert that each invoice was collected once, unless the operator has prevented it."""
    invoices = await query(deployment.runtime, "SELECT * FROM invoices")
    assert len(invoices) == len(TENANTS) * len(BEFORE_OUTAGE | DURING_OUTAGE)
    expected = {invoice.id: predict_status(invoice, operator) for invoice in invoices}
    in_review = {invoice for invoice, status in expected.items() if status == "needs_review"}
    # The provider charged this card before the operator's first command, and only a recovery can book that charge.
    lost = {invoice.id for invoice in invoices if "visa-lost" in DURING_OUTAGE.get(invoice.customer, ())}

    operator.check_withdrawals()
    await audit(deployment.runtime, await deployment.list_charges(), unbooked=in_review & lost)
    assert {invoice.id: invoice.status for invoice in invoices} == expected
    dead_letters = await deployment.list_runs(state="dead_lettered", replayed=False)
    assert {run.payload["invoice_id"] for run in dead_letters} <= in_review | operator.withdrawals.keys()


async def check_that_the_audit_can_fail(deployment: Deployment, operator: Operator) -> None:
    """Cause each wrong effect on purpose, which also proves that the safeguards are off."""
    await execute(deployment.runtime, BOOK_AGAIN)
    with pytest.raises(AssertionError, match="Duplicate ledger entries"):
        await audit_deployment(deployment, operator)

    await charge_again(deployment.runtime)
    with pytest.raises(AssertionError, match="Duplicate charges"):
        await audit_deployment(deployment, operator)

    invoice = next(iter(operator.withdrawals))
    await charge_again(deployment.runtime, invoice_id=invoice)
    with pytest.raises(AssertionError, match=f"Withdrawn invoice {invoice} was collected"):
        await audit_deployment(deployment, operator)


@pytest.mark.long
async def test_each_invoice_is_charged_and_booked_once_despite_faults(deployment: Deployment) -> None:
    seed = choose_seed()
    print(f"ACTORJOBS_CRASH_SEED={seed}")
    rng = random.Random(seed)
    operator = Operator(deployment, rng)

    deployment.gateway.stalled_cards = {"visa-kill", "visa-timeout"}
    await deployment.bill(BEFORE_OUTAGE)
    await kill_workers_after_charging(deployment)
    await time_out_after_charging(deployment)
    await retry_dead_letters(deployment)
    await cause_outage(deployment)
    await operate(deployment, operator, rng)
    await retry_dead_letters(deployment)

    await audit_deployment(deployment, operator)
    assert await query(deployment.runtime, "SELECT DISTINCT month FROM invoices") == [("2030-02",)]
    charges = await deployment.list_charges()
    declined = {charge["parameters"]["card"] for charge in charges if charge["status"] == "declined"}
    assert declined == {"declined", "declined-too", "declined-lost"}
    await check_that_the_audit_can_fail(deployment, operator)
