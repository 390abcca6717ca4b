"""Chains run in sequence and pass each result to the next link."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, RootModel

import actorjobs as aj
from actorjobs.testing import InlineDispatcher, RecordingDispatcher
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.features.batches.test_batches import ended


class Image(BaseModel):
    url: str
    width: int = 100


class Urls(RootModel[list[str]]):
    pass


@aj.job("test:fetch")
async def fetch(url: str) -> Image:
    return Image(url=url)


@aj.job("test:resize")
async def resize(image: Image) -> str:
    return f"{image.url} {image.width}"


@aj.job("test:publish")
async def publish(text: str, title: str = "none", width: int = 0) -> list[str]:
    return [text, title, str(width)]


@aj.job("test:join")
async def join(urls: Urls) -> str:
    return ", ".join(urls.root)


@aj.job("test:fail", retry=aj.Retry(attempts=1))
async def fail(url: str) -> None:
    raise ValueError(url)


@aj.job("test:add-one")
async def add_one(n: int) -> int:
    return n + 1


JOBS = (fetch, resize, publish, join, fail, add_one)


async def test_link_takes_missing_fields_from_previous_result(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        links = (fetch.step("a"), resize.step(width=800), publish.step(title="new"), join.step())
        run = await aj.chain(*links).dispatch()
        assert await run.result(timeout=60) == "a 800, new, 0"
        assert (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED] == 4
        run = await aj.chain(fetch.step("a"), resize.step(Image(url="b")), publish.step(width=1)).dispatch()
        assert await run.result(timeout=60) == ["b 100", "none", "1"]
        run = await aj.chain(fetch.step("a"), publish.options(priority=9).step(text="b")).dispatch()
        assert await run.result(timeout=60) == ["b", "none", "100"]
        assert (await run.run()).priority == 9


@aj.job("test:charge")
async def charge(order: int) -> dict[str, int]:
    return {"order": order, "paid": 4200}


@aj.job("test:invoice")
async def invoice(paid: dict[str, int], language: str = "en") -> str:
    return f"{language} {paid}"


@aj.job("test:archive")
async def archive(order: Any, directory: str = "new") -> str:
    return f"{directory} {order}"


@aj.job("test:remind")
async def remind(note: str | None = None) -> str:
    return str(note)


class Parcel(BaseModel):
    label: dict[str, int]


@pytest.mark.slow
async def test_dict_field_of_model_takes_field_of_same_name(make_runtime: MakeRuntime) -> None:
    @aj.job("test:pack")
    async def pack(parcel: Parcel) -> Parcel:
        return parcel

    async with make_runtime(pack):
        run = await aj.chain(pack.step(Parcel(label={"grams": 7})), pack.step()).dispatch()
        assert await run.result(timeout=60) == Parcel(label={"grams": 7})


async def test_object_parameter_takes_whole_result(make_runtime: MakeRuntime) -> None:
    """This matches Celery.

    A field of the same name takes precedence unless the parameter is a dict, and a
    parameter with a default keeps it.
    """
    async with make_runtime(charge, invoice, archive, remind):
        for link, result in (
            (invoice.step(), "en {'order': 7, 'paid': 4200}"),
            (invoice.step(language="de"), "de {'order': 7, 'paid': 4200}"),
            (archive.step(), "new 7"),
            (remind.step(), "None"),
        ):
            run = await aj.chain(charge.step(7), link).dispatch()
            assert await run.result(timeout=60) == result


@pytest.mark.slow
async def test_same_link_can_be_repeated(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        run = await aj.chain(add_one.step(0), *[add_one.step()] * 3).dispatch()
        assert await run.result(timeout=60) == 4
        assert (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED] == 4


@pytest.mark.slow
async def test_invalid_payload_is_dead_lettered_with_reason(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS):
        run = await aj.chain(publish.step("a"), resize.step()).dispatch()
        with pytest.raises(aj.RunFailed, match=r"payload\.url: Input should be a valid string"):
            await run.result(timeout=60)


async def test_invalid_chain_is_rejected_before_dispatch(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS).client() as runtime:
        for make, message in (
            (lambda: aj.chain(fetch.step()), "payload.url"),
            (lambda: aj.chain(fetch.step(size=1)), "unexpected keyword argument 'size'"),
            (lambda: resize.step(width="wide"), "payload.width"),
            (lambda: resize.step(height=1), "no field 'height'"),
            (lambda: aj.chain(fetch.step("a"), resize.options(delay=5).step()), "Remove delay="),
        ):
            with pytest.raises((aj.PayloadInvalid, aj.InvalidOption), match=message):
                make()
        assert sum((await runtime.runs.counts()).states.values()) == 0


@pytest.mark.slow
async def test_chain_links_are_members_of_batch(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS) as runtime:
        async with runtime.batch("images", then=publish.envelope("all done")) as batch:
            run = await batch.dispatch(aj.chain(fetch.step("a"), resize.step()))
        assert await run.result(timeout=60) == "a 100"
        assert (await ended(runtime, batch)).total == 2
        [then] = await runtime.runs.list(batch=f"then:{batch.id}")
        assert then.result == ["all done", "none", "0"]


async def test_fake_dispatchers_support_chains() -> None:
    with InlineDispatcher(jobs=JOBS, on_error=lambda error, job: None):
        run = await aj.chain(fetch.step("a"), resize.step(width=8)).dispatch()
        assert await run.result() == "a 8"
        run = await aj.chain(fail.step("a"), resize.step(width=8)).dispatch()
        assert (await run.run()).state is aj.RunState.SCHEDULED
    with RecordingDispatcher() as recorded:
        await aj.chain(fetch.step("a"), resize.step(width=8)).dispatch()
        recorded.assert_dispatched(resize, {"width": 8})


async def test_the_events_of_a_failed_chain_end_with_its_error(make_runtime: MakeRuntime) -> None:
    async with make_runtime(fail, resize):
        run = await aj.chain(fail.step("cat.png"), resize.step()).dispatch()
        events = run.events()
        assert (await anext(events)).event == "accepted"
        with pytest.raises(aj.RunFailed, match=r"ValueError: cat\.png"):
            await anext(events)


@pytest.mark.parametrize("unique", [None, aj.Unique()])
async def test_chain_never_continues_in_another_chain_with_the_same_key(
    make_runtime: MakeRuntime, unique: aj.Unique | None
) -> None:
    def build(first: Any) -> aj.types.Chain[Any]:
        return aj.chain(first.options(idempotency_key="order-7").step("a"), publish.options(unique=unique).step())

    for dispatcher in (make_runtime(*JOBS).client(), nullcontext()):
        async with dispatcher as runtime:
            with nullcontext() if runtime else RecordingDispatcher():
                handle = await build(fetch).dispatch()
                with pytest.raises(aj.IdempotencyConflict, match="another chain") as raised:
                    await build(fail).dispatch()
                assert raised.value.run_id == (await build(fetch).dispatch()).id == handle.id
                assert not (await fail.options(idempotency_key="order-7").dispatch("a")).existing


async def test_chain_with_the_longest_key_runs_each_link_once(sqlite_url: str) -> None:
    async with JobHarness(add_one, store=sqlite_url) as harness:
        first = add_one.options(idempotency_key="k" * 255).step(0)
        for _ in range(2):
            handle = await aj.chain(first, add_one.step(), add_one.step()).dispatch()
            await harness.advance(5)
            assert await handle.result() == 3


class Payment(BaseModel):
    cents: int
    reference: UUID = Field(default_factory=uuid4)
    created_at: datetime = Field(default_factory=partial(datetime.now, UTC))
    notes: list[str] = Field(default_factory=list[str])


@aj.job("test:pay")
async def pay(payment: Payment) -> Payment:
    return payment


def test_link_cannot_leave_a_random_default_to_each_attempt() -> None:
    for links in ([pay.step(cents=1)], [add_one.step(1), pay.step()]):
        with pytest.raises(aj.InvalidOption, match="'reference'"):
            aj.chain(*links)
    aj.chain(add_one.step(1), pay.step(reference=uuid4()), pay.step())


def test_whole_result_does_not_supply_a_random_default() -> None:
    class Receipt(BaseModel):
        reference: UUID = Field(default_factory=uuid4)

    @aj.job("test:new-reference")
    async def new_reference() -> UUID:
        return uuid4()

    @aj.job("test:receipt")
    async def send_receipt(receipt: Receipt) -> None: ...

    with pytest.raises(aj.InvalidOption, match="'reference'"):
        aj.chain(new_reference.step(), send_receipt.step())


@aj.job("test:echo")
async def echo(value: Any) -> Any:
    return value


class Purge(BaseModel):
    days: Any = 365
    dry_run: bool = False


class Days(RootModel[Any]):
    root: Any = 365


@aj.job("test:purge")
async def purge(days: Any = 365, dry_run: bool = False) -> Any:
    return days


@aj.job("test:purge-model")
async def purge_model(payload: Purge) -> Any:
    return payload.days


@aj.job("test:purge-root")
async def purge_root(payload: Days) -> Any:
    return payload.root


class PurgeJob(aj.Job[Purge, Any]):
    name = "test:purge-class"

    async def perform(self, payload: Purge, ctx: aj.JobContext) -> Any:
        return payload.days


class Order(BaseModel):
    coupon: str | None
    note: str | None = "gift"


@aj.job("test:apply")
async def apply(coupon: str | None, note: str | None = "gift") -> list[Any]:
    return [coupon, note]


@aj.job("test:apply-model")
async def apply_model(order: Order) -> list[Any]:
    return [order.coupon, order.note]


@aj.job("test:apply-object")
async def apply_object(coupon: Image | None, note: str | None = "gift") -> list[Any]:
    return [coupon, note]


PURGES: list[Any] = [purge, purge_model, PurgeJob]
APPLIES: list[Any] = [apply, apply_model, apply_object]


@pytest.fixture(params=["harness", "inline"])
async def pass_on(
    request: pytest.FixtureRequest, sqlite_url: str
) -> AsyncGenerator[Callable[[Any, Any], Awaitable[Any]]]:
    """A function that returns the result of a link after the previous link has returned a value."""

    async def perform(value: Any, link: Any) -> Any:
        run = await aj.chain(echo.step(value), link).dispatch()
        if request.param == "harness":
            await harness.drain()
        return await run.result()

    if request.param == "inline":
        with InlineDispatcher():
            yield perform
    else:
        async with JobHarness(echo, purge_root, *PURGES, *APPLIES, store=sqlite_url) as harness:
            yield perform


async def test_result_fills_an_optional_parameter_only_by_name(pass_on: Any) -> None:
    for job in PURGES:
        for value in (0, [1], None, {"rows": 0}):
            assert await pass_on(value, job.step()) == 365, (job, value)
        assert await pass_on({"days": 7}, job.step()) == 7
        assert await pass_on({"days": None}, job.step(dry_run=True)) is None
    assert await pass_on(0, purge_root.step()) == 365


async def test_none_fills_a_required_parameter(pass_on: Any) -> None:
    for job in APPLIES:
        assert await pass_on(None, job.step()) == [None, "gift"], job
