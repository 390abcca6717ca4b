"""Dispatches that must have the same outcome with every sender.

`DIFFERENCES` lists the exceptions, which docs/reference/job-rules.md documents.
"""

from __future__ import annotations

import asyncio
import io
import json
import subprocess
import sys
from collections.abc import Iterable
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID, uuid4

import httpx
import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._cli.main import main
from actorjobs._jobs.dispatch.request import ArgsDispatchable
from actorjobs.errors import ActorJobsError
from actorjobs.web import Dashboard, User
from tests.brokers.topologies import forget
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

Name = Enum("Name", {"OTHER": "other"}, type=str)
FUTURE = datetime(2999, 1, 1, tzinfo=UTC)


class Order(BaseModel):
    number: int = Field(1, alias="orderNumber")
    items: Iterable[Decimal] = ()
    day: date | None = None
    note: Any = None


class Event(BaseModel):
    number: int
    id: UUID = Field(default_factory=uuid4)


class Arguments(BaseModel):
    number: int = 1


class Nothing(BaseModel): ...


@aj.job("order")
async def order(payload: Order) -> str:
    return f"{payload.number} {sum(payload.items)} {sum(payload.items)} {payload.day!r}"


@aj.job("event")
async def event(payload: Event) -> None: ...


@aj.job("double")
async def double(number: int = 1) -> int:
    return 2 * number


@aj.job("ping")
async def ping() -> str:
    return "pong"


@aj.job("declared", queue="other", priority=7, tags=["a"], timeout=900, retries=1)
async def declared(ctx: aj.JobContext) -> int:
    return ctx.max_attempts


@aj.job("unique", unique=aj.Unique())
async def unique() -> None: ...


class Localized(aj.Job[Nothing, None]):
    name = "localized"
    locale: str

    async def perform(self, payload: Nothing, ctx: aj.JobContext) -> None: ...


MODELS = {order: Order, event: Event, double: Arguments, **dict.fromkeys([ping, declared, unique, Localized], Nothing)}
app = aj.Runtime(jobs=list(MODELS))
"""The runtime that the CLI loads."""

REFUSED = "refused"
CONFLICT = "conflict"
DEAD = {"state": "dead_lettered"}


@dataclass
class Case:
    """One dispatch per payload, and the error or the attributes of each new run."""

    job: Any
    payloads: list[Any]
    expected: str | list[dict[str, Any]]
    options: dict[str, Any] = field(default_factory=dict)


def option(expected: str | dict[str, Any], **options: Any) -> Case:
    return Case(ping, [{}], expected if isinstance(expected, str) else [expected], options)


def keyed(job: Any, first: Any, second: Any, expected: Any) -> Case:
    return Case(job, [first, second], expected, {"idempotency_key": uuid4().hex})


RICH = {"orderNumber": 7, "items": ["1.5", "2"], "day": "2030-01-02"}
CASES = {
    "model": Case(order, [RICH], [{"result": "7 3.5 3.5 datetime.date(2030, 1, 2)"}]),
    "coercion": Case(double, [{"number": "4"}], [{"result": 8, "payload": {"number": 4}}]),
    "default": Case(double, [{}], [{"result": 2, "payload": {"number": 1}}]),
    "no payload": Case(ping, [None], [{"result": "pong"}]),
    "missing field": Case(event, [{}], REFUSED),
    "wrong type": Case(double, [{"number": "many"}], REFUSED),
    "wrong item": Case(order, [{"items": ["many"]}], REFUSED),
    "NUL": Case(order, [{"note": "\0"}], REFUSED),
    "NaN": Case(order, [{"note": float("nan")}], REFUSED),
    "huge integer": Case(order, [{"note": 2**70}], REFUSED),
    "too large": Case(order, [{"note": "x" * 300_000}], REFUSED),
    "missing constructor argument": Case(Localized, [{}], REFUSED),
    "declared policy": Case(declared, [{}], [{"result": 2}]),
    "declared options": Case(declared, [{}], [{"queue": "other", "priority": 7, "tags": ("a",)}]),
    "declared unique": Case(unique, [{}, {}], [{}], {"delay": 3600}),
    "queue": option({"queue": "other"}, queue=Name.OTHER),
    "invalid queue": option(REFUSED, queue="No Queue"),
    "lowest priority": option({"priority": 0}, priority=0),
    "invalid priority": option(REFUSED, priority=10),
    "tenant": option({"tenant": "42"}, tenant=42),
    "empty tenant": option(REFUSED, tenant=""),
    "delay": option({"state": "scheduled"}, delay=3600),
    "negative delay": option(REFUSED, delay=-1),
    "run_at": option({"state": "scheduled"}, run_at=FUTURE),
    "tags": option({"tags": ("other",)}, tags=[Name.OTHER]),
    "timeout": option({"timeout": 600}, timeout=600),
    "retry": option({"max_attempts": 9}, retry=aj.Retry(9)),
    "empty key": option(REFUSED, idempotency_key=""),
    "same key": keyed(order, RICH, RICH, [{}]),
    "same key, explicit default": keyed(double, {}, {"number": 1}, [{}]),
    "same key, other payload": keyed(double, {"number": 2}, {"number": 3}, CONFLICT),
    "same key, generated default": keyed(event, {"number": 1}, {"number": 1}, CONFLICT),
}
DIFFERENCES: dict[str, dict[str, Any]] = {
    "job_ref": {
        "missing constructor argument": [DEAD],
        "declared options": [{"queue": "default", "priority": 4, "tags": ()}],
        "declared unique": [{}, {}],
    },
    "producer": {"same key, other payload": [{"result": 4}], "same key, generated default": [{}]},
    "http": {"same key, generated default": [{}], **dict.fromkeys(["run_at", "timeout", "retry"], REFUSED)},
    "cli": {"same key, generated default": [{}], **dict.fromkeys(["run_at", "timeout", "retry", "tags"], REFUSED)},
    "schedule": {name: REFUSED for name in CASES if name.startswith(("same key", "run_at"))},
}


def call(job: Any, method: str, payload: Any, options: dict[str, Any]) -> Any:
    job = job.options(**options)
    send = getattr(job, method)
    return send(**payload or {}) if isinstance(job, ArgsDispatchable) else send(payload or {})


class Senders:
    """The senders, which either raise an error or return its outcome."""

    def __init__(self, store: str, broker: str, namespace: str) -> None:
        self.settings = {"store": store, "broker": broker, "namespace": namespace}
        self.recorded = asyncio.Event()
        self.worker = aj.Runtime(jobs=list(MODELS), dispatch_middleware=[self._observe], **self.settings)

    async def _observe(self, envelope: aj.Envelope, call_next: Any) -> Any:
        try:
            return await call_next(envelope)
        finally:
            self.recorded.set()

    async def runtime(self, job: Any, payload: Any, options: dict[str, Any]) -> None:
        await call(job, "dispatch", payload, options)

    async def sync_client(self, job: Any, payload: Any, options: dict[str, Any]) -> None:
        def send() -> None:
            with aj.Runtime(jobs=list(MODELS), **self.settings).client_sync() as client, client.override():
                call(job, "dispatch_sync", payload, options)

        await asyncio.to_thread(send)

    async def job_ref(self, job: Any, payload: Any, options: dict[str, Any]) -> None:
        async with aj.Runtime(**self.settings).client() as client:
            await client.dispatch(aj.JobRef(job.name, MODELS[job], None), payload or {}, **options)

    async def producer(self, job: Any, payload: Any, options: dict[str, Any]) -> None:
        self.recorded.clear()
        async with aj.Producer(self.settings["broker"], namespace=self.settings["namespace"]) as producer:
            with producer.override():
                await call(job, "dispatch", payload, options)
        await self.recorded.wait()

    async def http(self, job: Any, payload: Any, options: dict[str, Any]) -> str | None:
        async def authorize(_request: object) -> User:
            return User(name="shop", role="operator")

        body = {"job": job.name, **options} | ({} if payload is None else {"payload": payload})
        headers = {"Authorization": "Bearer unused", "Content-Type": "application/json"}
        if "idempotency_key" in body:
            headers["Idempotency-Key"] = body.pop("idempotency_key")
        transport = httpx.ASGITransport(Dashboard(self.worker, authorize=authorize))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers) as client:
            response = await client.post("/api/v1/runs", content=json.dumps(body, default=str))
        return {200: None, 409: CONFLICT, 422: REFUSED}[response.status_code]

    async def cli(self, job: Any, payload: Any, options: dict[str, Any]) -> str | None:
        arguments = ["dispatch", job.name, "--json", f"--app={__name__}:app"]
        arguments += [] if payload is None else [json.dumps(payload)]
        for name, value in options.items():
            arguments.append(f"--{name.removeprefix('idempotency_')}={getattr(value, 'value', value)}")

        def send() -> str | None:
            with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as errors, pytest.raises(SystemExit):
                main(arguments)
            return json.loads(errors.getvalue())["error"]["type"] if errors.getvalue() else None

        refusals = dict.fromkeys(["InvalidOption", "PayloadInvalid", "UsageError"], REFUSED)
        return {None: None, "IdempotencyConflict": CONFLICT, **refusals}[await asyncio.to_thread(send)]

    async def schedule(self, job: Any, payload: Any, options: dict[str, Any]) -> None:
        schedules = self.worker.schedules
        await schedules.put(aj.Schedule("contract", job=job.options(**options), payload=payload, cron="0 0 29 2 *"))
        await schedules.run_now("contract")
        await schedules.delete("contract")

    async def django(self, job: Any, payload: Any, options: dict[str, Any]) -> None:
        from actorjobs.integrations.django.runtime import runtime

        with runtime.override():
            await asyncio.to_thread(call, job, "dispatch_sync", payload, options)


async def observe(senders: Senders, sender: str, case: Case, attributes: Iterable[str]) -> Any:
    runs = senders.worker.runs
    earlier = {run.id for run in await runs.list(limit=100)}
    try:
        for payload in case.payloads:
            if error := await getattr(senders, sender)(case.job, payload, case.options):
                return error
    except aj.errors.IdempotencyConflict:
        return CONFLICT
    except ActorJobsError:
        return REFUSED
    created = [run for run in await runs.list(limit=100) if run.id not in earlier]
    settled = [run if run.state == "scheduled" else await runs.wait(run.id, TIMEOUT_SECONDS) for run in created]
    return [{name: getattr(run, name) for name in attributes} for run in settled]


async def check(sender: str, store: str, broker: str = "embedded", namespace: str = "default") -> None:
    senders = Senders(store, broker, namespace)
    mismatches = []
    async with senders.worker:
        for name, case in CASES.items():
            expected = DIFFERENCES.get(sender, {}).get(name, case.expected)
            outcome = await observe(senders, sender, case, ["state"] if isinstance(expected, str) else expected[0])
            if outcome != expected:
                mismatches.append(f"{name}: expected {expected}, got {outcome}")
    assert not mismatches, "\n".join(mismatches)


@pytest.mark.long
@pytest.mark.parametrize("sender", ["runtime", "sync_client", "job_ref", "http", "cli", "schedule"])
async def test_sender(sender: str, sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_STORE_URL", sqlite_url)
    await check(sender, sqlite_url)


@pytest.mark.long
async def test_producer(sqlite_url: str, rabbitmq_server: str) -> None:
    namespace = f"senders-{uuid4().hex[:12]}"
    try:
        await check("producer", sqlite_url, rabbitmq_server, namespace)
    finally:
        await forget(rabbitmq_server, namespace, ["default", "other"])


@pytest.mark.long
def test_django(sqlite_url: str) -> None:
    settings = {
        "INSTALLED_APPS": ["actorjobs.integrations.django"],
        "DATABASES": {
            "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sqlite_url.removeprefix("sqlite:///")}
        },
        "ACTORJOBS": {"jobs": [__name__]},
    }
    script = (
        f"import asyncio, django.conf; django.conf.settings.configure(**{settings}); django.setup();"
        f"from {__name__} import check; asyncio.run(check('django', {sqlite_url!r}))"
    )
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)
