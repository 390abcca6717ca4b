"""Share a limit only through its key, and let an operator's cap only restrict."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from tests.conftest import MakeRuntime

numbers: list[int] = []
clocks: list[aj.VirtualClock] = []


@pytest.fixture(autouse=True)
def fresh() -> None:
    numbers.clear()


async def take_number(account: int = 1) -> None:
    """Take the next invoice number, which is correct only if no other run overlaps."""
    number = len(numbers) + 1
    await clocks[0].sleep(1)
    numbers.append(number)


def create_runtime(*jobs: Any, **options: Any) -> aj.Runtime:
    clocks[:] = [aj.VirtualClock()]
    return aj.Runtime(jobs=jobs, clock=clocks[0], **options)


async def advance(seconds: float) -> None:
    await clocks[0].advance(seconds)


def define(name: str, *limits: Any) -> Any:
    return aj.job(name, limits=limits)(take_number)


async def dispatch_all(runtime: aj.Runtime, *jobs: Any) -> None:
    for job in jobs:
        async with runtime.store.engine.begin() as connection:
            await job.options(tx=connection, tenant="acme").dispatch()
    await advance(10)


@pytest.mark.slow_variants
@pytest.mark.parametrize("cap", ["tenant=acme", "tenant", "job=invoices:number", "queue=default"])
@pytest.mark.parametrize("by", ["tenant", None])
async def test_cap_does_not_lift_a_mutex(every_url: str, cap: str, by: str | None) -> None:
    job = define("invoices:number", aj.Concurrency(1, by=by))
    async with create_runtime(job, store=every_url) as runtime:
        await runtime.limits.set(cap, concurrency=5)
        await dispatch_all(runtime, *[job] * 3)
    assert numbers == [1, 2, 3]


async def test_cap_names_the_lower_limits_that_still_apply(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    job = define("invoices:number", aj.Concurrency(2, by="account"), aj.Rate(10, per=1, key="tax-api"))
    queues = {"default": aj.Queue(10, limit=aj.Concurrency(4))}
    # The operator's process knows the limits only from the worker.
    async with aj.Runtime(store=sqlite_url, jobs=[job], queues=queues), aj.Runtime(store=sqlite_url).client() as admin:

        async def list_named(key: str, **rule: Any) -> list[str]:
            return [note.split("so ")[1].split()[0] for note in (await admin.limits.set(key, **rule)).notes]

        assert await list_named("job=invoices:number", concurrency=2, rate=5) == []
        assert await list_named("job=invoices:number", rate=50) == ["tax-api"]
        assert await list_named("job=invoices:number", concurrency=3, rate=5) == ["job@invoices:number/account"]
        assert await list_named("queue=default", concurrency=5) == ["queue@default"]
        assert await list_named("queue@default", concurrency=5) == []
        assert await list_named("queue=default", concurrency=5) == []
    assert "queue@default (4 concurrent) still applies" in caplog.text


@pytest.mark.parametrize(
    ("limit", "key"),
    [(aj.Rate(5, by="tenant"), "job@sync/tenant=acme"), (aj.Ordered(by="tenant"), "per-tenant=acme")],
)
async def test_policy_and_audit_log_see_the_tenant_of_an_override(sqlite_url: str, limit: Any, key: str) -> None:
    class ProtectGlobex:
        def allows(self, access: aj.Access) -> bool:
            return access.tenant != "globex"

    async with create_runtime(define("sync", limit), store=sqlite_url, policy=ProtectGlobex()) as runtime:
        with pytest.raises(aj.PolicyDenied):
            await runtime.limits.pause(key.replace("acme", "globex"))
        await runtime.limits.pause(key)
        [entry] = await runtime.audit.list(action="pause")
    assert (entry.target, entry.tenant) == (f"limit {key}", "acme")


async def test_declared_limit_is_changed_by_its_listed_name(sqlite_url: str) -> None:
    job = define("invoices:number", aj.Concurrency(1, by="account"))
    async with create_runtime(job, store=sqlite_url) as runtime:
        [limit] = await runtime.limits.list()
        with pytest.raises(aj.InvalidOption, match=f"Use one of these names: {limit.key}"):
            await runtime.limits.set("account", concurrency=2)
        await runtime.limits.set(limit.key, concurrency=2)
        await dispatch_all(runtime, job, job)
    assert numbers == [1, 1]


@pytest.mark.parametrize(
    "other",
    [aj.Concurrency(1, by="account"), aj.Concurrency(1, by=["account"], key="ledger"), aj.Ordered(by="account")],
)
def test_mutex_of_two_jobs_needs_a_key(make_runtime: MakeRuntime, other: Any) -> None:
    jobs = define("old", aj.Concurrency(1, by="account")), define("new", other)
    with pytest.raises(aj.InvalidOption, match=r"pass key='\w+' to both limits.*key='\w+-1' and key='\w+-2'"):
        make_runtime(*jobs)


def test_mutex_advice_includes_the_order_of_the_fields(make_runtime: MakeRuntime) -> None:
    fields = ("tenant", "account")
    with pytest.raises(aj.InvalidOption, match="to both limits, and list their fields in the same order"):
        make_runtime(define("old", aj.Concurrency(1, by=fields)), define("new", aj.Concurrency(1, by=fields[::-1])))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (aj.Concurrency(1, by="account", key="account"), aj.Concurrency(1, by="account", key="account"), [1, 2]),
        (aj.Concurrency(1, by="account", key="account"), aj.Ordered(by="account"), [1, 2]),
        (aj.Ordered(by="tenant"), aj.Ordered(by="tenant"), [1, 2]),
        (aj.Concurrency(1, by="account", key="account-1"), aj.Concurrency(1, by="account", key="account-2"), [1, 1]),
        (aj.Concurrency(1, by="account"), aj.Concurrency(2, by="account"), [1, 1]),
        (aj.Concurrency(1), aj.Concurrency(1), [1, 1]),
    ],
)
async def test_key_decides_whether_jobs_overlap(sqlite_url: str, first: Any, second: Any, expected: list[int]) -> None:
    jobs = define("old", first), define("new", second)
    async with create_runtime(*jobs, store=sqlite_url) as runtime:
        await dispatch_all(runtime, *jobs)
    assert numbers == expected


def test_shared_key_needs_the_same_limits_and_secrecy(make_runtime: MakeRuntime) -> None:
    shared = aj.Concurrency(2, by="account", key="ledger")

    @aj.job("secret", limits=shared)
    async def secret(account: Annotated[int, Field(repr=False)]) -> None: ...

    throttled = define("throttled", shared, aj.Rate(5, per=1, by="account", key="ledger"))
    for job, message in ((secret, "secret everywhere or nowhere"), (throttled, "Declare the same limits on both")):
        with pytest.raises(aj.InvalidOption, match=message):
            make_runtime(define("plain", shared), job)


@pytest.mark.parametrize("key", ["tenant", "job", "queue"])
def test_names_of_caps_are_not_keys(key: str) -> None:
    with pytest.raises(aj.InvalidOption, match="reserved for operators"):
        aj.Concurrency(1, key=key)


async def number_for(tenant: str) -> None:
    await take_number()


@pytest.mark.parametrize("limit", [aj.Concurrency(1, by="tenant"), aj.Ordered(by=("tenant",))])
def test_tenant_selector_is_refused_with_a_field_of_that_name(limit: Any) -> None:
    with pytest.raises(aj.InvalidOption, match=r"To limit by the run's tenant, .* To limit by the field"):
        aj.job("invoices:number", limits=limit)(number_for)


async def test_function_selects_a_field_named_tenant(sqlite_url: str) -> None:
    def tenant(payload: Mapping[str, str]) -> str:
        return payload["tenant"]

    job = aj.job("invoices:number", limits=aj.Concurrency(1, by=tenant))(number_for)
    queues = {"default": aj.Queue(10, fair_by="tenant", limit=aj.Concurrency(5, by="tenant"))}
    async with create_runtime(job, store=sqlite_url, queues=queues):
        await asyncio.gather(job.dispatch("acme"), job.dispatch("acme"))
        await advance(10)
    assert numbers == [1, 2]


async def test_queue_limit_ignores_a_field_named_tenant(sqlite_url: str) -> None:
    job = aj.job("invoices:number")(number_for)
    queues = {"default": aj.Queue(10, limit=aj.Concurrency(1, by="tenant"))}
    async with create_runtime(job, store=sqlite_url, queues=queues):
        await asyncio.gather(*(job.options(tenant="acme").dispatch(field) for field in ("north", "south")))
        await advance(10)
    assert numbers == [1, 2]


class Site(BaseModel):
    tenant: str


async def test_chunk_ignores_a_field_named_tenant(sqlite_url: str) -> None:
    @aj.job("sites:count", chunk=aj.Chunk(10, wait=1, by="tenant"))
    async def count(sites: list[Site]) -> None:
        numbers.append(len(sites))

    async with create_runtime(count, store=sqlite_url):
        for field in ("north", "south"):
            await count.options(tenant="acme").dispatch(Site(tenant=field))
        await advance(10)
    assert numbers == [2]


class Ids(BaseModel):
    organization_id: UUID
    subscription_id: UUID
    payment_method_id: UUID
    billing_address_id: UUID
    customer_account_id: UUID


async def settle(ids: Ids) -> None:
    await take_number()


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["billing:settle", "billing." * 15 + "settle"], ids=["short", "long"])
async def test_caps_and_five_uuid_limits_hold_together(every_url: str, name: str) -> None:
    job = aj.job(name, limits=[aj.Concurrency(1, by=field) for field in Ids.model_fields])(settle)
    tenant = str(uuid4())
    ids = Ids(**{field: uuid4() for field in Ids.model_fields})
    async with create_runtime(job, store=every_url, queues={"default": aj.Queue(10, fair_by="tenant")}) as runtime:
        limits = runtime.limits
        await job.options(tenant=tenant).dispatch(ids)
        await advance(0.5)
        for cap in (f"job={name}", "queue=default", f"tenant={tenant}"):
            await limits.set(cap, concurrency=5)
        await job.options(tenant=tenant).dispatch(ids)
        await advance(5)
        assert numbers == [1, 2]

        await limits.pause(f"tenant={tenant}")
        await job.options(tenant=tenant).dispatch(ids)
        await advance(5)
        assert numbers == [1, 2]
        await limits.resume(f"tenant={tenant}")
        await advance(5)
    assert numbers == [1, 2, 3]


async def test_value_has_one_key_however_long_the_other_keys_are(every_url: str) -> None:
    shared = aj.Concurrency(1, by="customer_account_id", key="customer")
    own = [aj.Concurrency(1, by=field) for field in list(Ids.model_fields)[:4]]
    crowded = aj.job("billing:settle", limits=[shared, *own])(settle)
    simple = aj.job("billing:refund", limits=shared)(settle)
    queue = aj.Queue(10, fair_by="tenant", limit=[aj.Rate(99, by="tenant"), aj.Rate(99, by="organization_id")])

    def draw_ids(**fixed: UUID) -> Ids:
        return Ids(**{field: uuid4() for field in Ids.model_fields} | fixed)

    async with create_runtime(crowded, simple, store=every_url, queues={"default": queue}) as runtime:
        value = uuid4()
        for job in (crowded, simple):
            await job.options(tenant=uuid4()).dispatch(draw_ids(customer_account_id=value))
        await advance(5)
        for tenant in (None, uuid4()):
            await crowded.options(tenant=tenant).dispatch(draw_ids(subscription_id=value))
        await advance(5)
        assert numbers == [1, 2, 3, 4]

        await runtime.limits.pause(f"job@billing:settle/subscription_id={value}")
        await crowded.dispatch(draw_ids(subscription_id=value))
        await advance(5)
    assert numbers == [1, 2, 3, 4]


def test_names_that_cannot_fit_are_refused_at_registration(make_runtime: MakeRuntime) -> None:
    def list_limits(prefix: str) -> list[aj.Concurrency]:
        return [aj.Concurrency(2, by="account", key=f"{prefix * 39}{number}") for number in range(5)]

    queues = {"default": aj.Queue(10, limit=list_limits("q"))}
    with pytest.raises(aj.InvalidOption, match="too long to store together"):
        make_runtime(define("crowded", *list_limits("j")), queues=queues)


async def test_key_needs_its_own_condition_for_erasure(sqlite_url: str) -> None:
    job = define("crm:sync", aj.Rate(5, per=60, by="account"), aj.Rate(9, per=60, by="account", key="crm"))
    async with create_runtime(job, store=sqlite_url) as runtime:
        limits = runtime.limits
        for key in ("job@crm:sync/account=4242", "crm=4242"):
            await limits.pause(key)
        remaining = []
        for condition in ("payload.account=4242", "payload.crm=4242"):
            await runtime.privacy.erase(condition, confirm=True)
            remaining.append([limit.key for limit in await limits.list() if limit.is_set])
    assert remaining == [["crm=4242"], []]
