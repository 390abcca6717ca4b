"""Payload versions, unknown jobs, uniqueness and lease loss through the public API."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.support.waiting import until


class Address(BaseModel):
    street: str
    city: str


def split_address(payload: Any, version: int) -> Any:
    if version == 1:
        payload = {"address": payload["text"]}
    street, _, city = payload["address"].partition(", ")
    return {"street": street, "city": city}


@aj.job("mail:letter", version=3, upcast=split_address, retry=aj.Retry(attempts=1))
async def letter(payload: Address) -> str:
    return payload.city


class Letter(aj.Job[Address, str]):
    name = "mail:letter-class"
    version = 2

    @classmethod
    def upcast(cls, payload: Any, version: int) -> Any:
        return split_address(payload, version)

    async def perform(self, payload: Address, ctx: aj.JobContext) -> str:
        return payload.city


def make_envelope(job: str, version: int, payload: Any) -> aj.Envelope:
    return aj.Envelope(job=job, version=version, queue="default", payload=payload)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("job", "version", "payload"),
    [
        ("mail:letter", 1, {"text": "Elm St, Springfield"}),
        ("mail:letter", 2, {"address": "Elm St, Springfield"}),
        ("mail:letter", 3, {"street": "Elm St", "city": "Springfield"}),
        ("mail:letter-class", 1, {"text": "Elm St, Springfield"}),
    ],
)
async def test_older_payloads_are_upcast(make_runtime: MakeRuntime, job: str, version: int, payload: Any) -> None:
    async with make_runtime(letter, Letter) as runtime:
        handle = await runtime.dispatch(make_envelope(job, version, payload))
        assert await handle.result(timeout=60) == "Springfield"
        assert (await handle.run()).payload == payload
        assert await runtime.perform_envelope(make_envelope(job, version, payload)) == "Springfield"


async def test_dispatch_records_payload_version(make_runtime: MakeRuntime) -> None:
    async with make_runtime(letter).client():
        handle = await letter.dispatch(Address(street="a", city="b"))
        assert (await handle.run()).version == 3


async def test_failing_upcast_rejects_payload(make_runtime: MakeRuntime) -> None:
    async with make_runtime(letter) as runtime:
        with pytest.raises(aj.PayloadInvalid, match="Upcasting the payload from version 1 raised KeyError") as raised:
            await runtime.dispatch(make_envelope("mail:letter", 1, {"secret": "hunter2"}))
        assert "hunter2" not in str(raised.value)
        with pytest.raises(aj.PayloadInvalid, match="supports mail:letter only up to version 3"):
            await runtime.dispatch(make_envelope("mail:letter", 4, {}))


@pytest.mark.slow
async def test_runs_from_newer_producer_wait_and_are_reported(make_runtime: MakeRuntime) -> None:
    async with make_runtime(queues={"default": 1}).client() as producer:
        newer = await producer.dispatch(make_envelope("mail:letter", 3, {"street": "a", "city": "b"}))
        unknown = await producer.dispatch(make_envelope("mail:new", 1, {}))
    old_job = aj.job("mail:letter", version=2)(_old_letter)
    async with make_runtime(old_job) as old_runtime:
        statuses = await old_runtime.runs.statuses(await old_runtime.runs.list())
        assert statuses == {newer.id: "newer version", unknown.id: "unknown job"}
        messages = [finding.message for finding in await old_runtime.diagnose() if "cannot start" in finding.message]
        assert [message.split(":")[0] for message in messages] == ["1 run cannot start"] * 2
    async with make_runtime(letter) as new_runtime:
        run = await new_runtime.runs.wait(newer.id, timeout=60)
        assert (run.state, run.result, run.attempt) == (aj.RunState.SUCCEEDED, "b", 1)


async def _old_letter(payload: Address) -> None: ...


@aj.job("mail:digest", unique=aj.Unique(("email",), while_="queued", on_conflict="replace"))
async def digest(email: str, n: int = 0) -> int:
    return n


async def test_unique_options_apply_to_dispatches(make_runtime: MakeRuntime) -> None:
    async with make_runtime(digest).client():
        first = await digest.options(delay=60).dispatch("a@x", 1)
        again = await digest.options(delay=0).dispatch("a@x", 2)
        assert (again.id, again.existing) == (first.id, True)
        assert (await first.run()).payload == {"email": "a@x", "n": 2}
        strict = digest.options(unique=aj.Unique(("email",), on_conflict="raise"))
        handle = await strict.dispatch("a@x")
        with pytest.raises(aj.DuplicateRun) as raised:
            await strict.dispatch("a@x")
        assert raised.value.run_id == handle.id
        free = digest.options(unique=False)
        assert len({(await free.dispatch("a@x")).id for _ in range(3)}) == 3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"by": ()}, "1 to 20 fields"),
        ({"by": 5}, "a field's name or a list of names"),
        ({"by": (5,)}, "1 to 20 fields"),
        ({"while_": "running"}, "'active' or 'queued'"),
        ({"on_conflict": "ignore"}, "'return', 'raise' or 'replace'"),
        ({"period": 0}, "period"),
        ({"period": -1}, "period"),
        ({"period": float("nan")}, "period"),
        ({"period": True}, "period"),
        ({"period": 60, "while_": "queued"}, "Remove while_="),
    ],
)
def test_rejects_invalid_unique_options(options: dict[str, Any], message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        aj.Unique(**options)


def test_unknown_unique_field_is_rejected_at_definition() -> None:
    with pytest.raises(
        aj.InvalidOption, match=r"'x:y': unique refers to an unknown field 'mail'\. Available fields: email"
    ):

        @aj.job("x:y", unique=aj.Unique(("mail",)))
        async def handler(email: str) -> None: ...


@pytest.mark.parametrize("unique", [{"by": None, "wile": 1}, {"by": 5}, {"period": "1"}, {"by": ["nope"]}])
async def test_unique_options_in_envelopes_are_validated(make_runtime: MakeRuntime, unique: dict[str, Any]) -> None:
    async with make_runtime(digest).client() as runtime:
        with pytest.raises(aj.InvalidOption):
            await runtime.dispatch(
                aj.Envelope(job="mail:digest", queue="default", payload={"email": "a", "n": 1}, unique=unique)
            )
        assert len(await runtime.runs.list()) == 0


@pytest.mark.parametrize("choice", ["cancel", "continue"])
async def test_on_lease_loss_controls_handler_cancellation(
    make_runtime: MakeRuntime, choice: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    cancel_reasons: list[str | None] = []
    started = asyncio.Event()
    release = asyncio.Event()

    @aj.job("test:stubborn", on_lease_loss=choice, retry=aj.Retry(attempts=1))
    async def stubborn(ctx: aj.JobContext) -> None:
        started.set()
        try:
            await release.wait()
        finally:
            cancel_reasons.append(ctx.cancel_reason)

    async with make_runtime(stubborn) as runtime:
        handle = await stubborn.dispatch()
        await started.wait()
        lease = runtime._session.worker.lease  # type: ignore[union-attr]
        with monkeypatch.context() as frozen:
            frozen.setattr(type(lease), "age", property(lambda self: self.timing.abandon_after + 1))
            if choice == "cancel":
                await until(lambda: cancel_reasons)
            else:
                await asyncio.sleep(1.2)
        assert cancel_reasons == (["lost"] if choice == "cancel" else [])
        release.set()
        run = await runtime.runs.wait(handle.id, timeout=60)
        assert run.state is aj.RunState.SUCCEEDED
        assert run.attempt == (2 if choice == "cancel" else 1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"version": 0}, "version"),
        ({"version": True}, "version"),
        ({"version": "2"}, "version"),
        ({"upcast": 5}, "upcast must be a function"),
        ({"isolation": "thread"}, "isolation must be 'process'"),
        ({"isolation": True}, "isolation must be 'process'"),
        ({"on_lease_loss": "stop"}, "'cancel' or 'continue'"),
        ({"unique": True}, "unique must be a Unique"),
        ({"unique": {"by": None}}, "unique must be a Unique"),
    ],
)
def test_rejects_invalid_job_options(options: dict[str, Any], message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):

        @aj.job("test:bad", **options)
        async def bad() -> None: ...
