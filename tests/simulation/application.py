"""The jobs of each release of the simulated application.

Annotations are evaluated eagerly here, because each release has its own payload model.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import datetime
from functools import cache, lru_cache
from typing import Any

from fastapi import Depends
from pydantic import create_model

import actorjobs as aj
from actorjobs.integrations.fastapi import Dependencies
from tests.simulation.databases import Row, commit
from tests.simulation.features import (
    ATTEMPTS,
    AWAITED,
    BACKOFF,
    BUDGET,
    CALLBACK,
    CENTS,
    CHILD_DELAY,
    DEADLINE,
    EXPIRY,
    LATENCY,
    LIMIT_CHANGES,
    ORDERS,
    PIECES,
    RATE_PERIOD,
    REMOTE_QUEUE,
    SAGAS,
    SLEEP,
    SNOOZE,
    TIMEOUT,
    UPCASTS,
)
from tests.simulation.invariants import check_policy, check_report
from tests.simulation.ledger import Request
from tests.simulation.service import Service

dependencies = Dependencies()


def get_service() -> Service:
    return aj.current_context().app.fleet.service


async def call(effect: str, item: Any, key: object = None) -> None:
    await get_service().call(effect, item, aj.current_context(), key)


async def reject() -> None:
    raise aj.Fail("The customer has no phone.")


async def alert() -> None:
    """Do nothing, because an alert undoes nothing."""


async def report_failure(failure: aj.Failure, ctx: aj.JobContext) -> None:
    ledger = get_service().ledger
    ledger.reports[failure.run_id].add(ctx.idempotency_key)
    with suppress(aj.RunNotFound):  # An operator may have deleted the dead letter.
        check_report(ledger, await failure.run(), ctx)


async def get_session() -> AsyncIterator[Any]:
    async with aj.current_context().app.fleet.database.session() as session:
        yield session
        if "commit" not in get_service().outages:
            await commit(session)


@cache
def build_model(cents_per_unit: int, has_note: bool) -> Any:
    fields: dict[str, Any] = {"number": int, "email": str, "account": int, "amount": int, "month": (int, 1)}
    fields |= {"tokens": (int, 1), "revision": (int, 0)}
    model: Any = create_model("Item", **fields, **({"note": (str, "")} if has_note else {}))
    model.cents_per_unit = cents_per_unit
    return model


class Release:
    """The application after a sequence of changes."""

    def __init__(self, changes: tuple[str, ...], mixins: frozenset[str] = frozenset()) -> None:
        self.mixins = mixins
        self.changes = changes
        self.queue = "other" if "move_queue" in changes else "default"
        self.queues = [self.queue] if "retire_queue" in changes else ["default", self.queue]
        self.attempts = ATTEMPTS + 1 if "raise_attempts" in changes else ATTEMPTS
        self.timeout = TIMEOUT if "add_timeout" in changes else None
        self._model = build_model(1 if "use_cents" in changes else 100, "add_field" in changes)
        self._upcasts = [change for change in changes if change in UPCASTS]
        self.version = 1 + len(self._upcasts)
        self.job = cache(self._define)

    def has_job(self, name: str) -> bool:
        return name != "retired" or "remove_job" not in self.changes

    def reference(self, name: str) -> aj.JobRef[Any, Any]:
        """Return a job as another service declares it."""
        return aj.JobRef(name, self._model, int, queue=self.queue, version=self.version)

    def item(self, request: Request) -> Any:
        amount = CENTS // self._model.cents_per_unit
        return self._model(
            number=request.number, email=request.email, amount=amount, account=request.account, tokens=request.tokens
        )

    def _upcast(self, payload: dict[str, Any], version: int) -> dict[str, Any]:
        for change in self._upcasts[version - 1 :]:
            if change == "use_cents":
                payload["amount"] *= 100
        return payload

    def _define(self, name: str) -> Any:
        if name == CALLBACK:
            return aj.job(name, queue=self.queue)(report_failure)
        options = {
            "queue": self.queue,
            "retry": aj.Retry(self.attempts, aj.Fixed(BACKOFF)),
            "timeout": self.timeout,
            "plaintext_fields": ["account", "number", "tokens"],
        }
        if self._upcasts:
            options |= {"version": self.version, "upcast": self._upcast}
        handlers = self._durable_handlers(name) | self._plain_handlers(name) | self._waiting_handlers(name)
        handler = handlers.get(name) or self._default(name)
        options |= self._mixins(name) | self._options(name)
        return aj.job(name, **options | self._change_limits(name, options.get("limits")))(handler)

    def _change_limits(self, name: str, declared: object) -> dict[str, Any]:
        """Add, alter, or remove a second limit, which must not disturb the declared one."""
        changes = [change for change in self.changes if change in LIMIT_CHANGES]
        if not changes or changes[-1] == "remove_limit":
            return {}
        extra = {
            "add_limit": aj.Concurrency(1, by="account", key=f"{name}-account"),
            "raise_limit": aj.Concurrency(3, by="account", key=f"{name}-account"),
            "replace_limit": aj.Concurrency(2, by="number"),
        }[changes[-1]]
        return {"limits": [declared, extra] if declared else extra}

    def _mixins(self, name: str) -> dict[str, Any]:
        options: dict[str, Any] = {}
        if "all_unique" in self.mixins and name not in ("scheduled", "piece"):
            options["unique"] = aj.Unique(by=["number"])
        if "all_callbacks" in self.mixins:
            options["on_failure"] = self.job(CALLBACK)
        if "all_limited" in self.mixins:
            options["limits"] = aj.Concurrency(1)
        if self._is_chunked(name):
            options["chunk"] = aj.Chunk(2)
        elif "all_ordered" in self.mixins and name != "chunked":
            options["limits"] = aj.Ordered(by="account", key=name)
        return options

    def _is_chunked(self, name: str) -> bool:
        return "all_chunked" in self.mixins and name in ("plain", "unique", "pack", "left", "join", "part1", "then")

    def _options(self, name: str) -> dict[str, Any]:
        return {
            "plain": {
                "retry": aj.Retry(self.attempts, aj.Fixed(BACKOFF), max_elapsed=SNOOZE - BACKOFF),
                "encrypt": False,
            },
            "sync": {"retry": None, "retries": ATTEMPTS - 1, "retry_delay": BACKOFF},
            "expiring": {"expires_in": EXPIRY},
            "distinct": {"unique": aj.Unique()},
            "unique": {"unique": aj.Unique(by=["account"])},
            "throttled": {"unique": aj.Unique(by=["account"], period=3600)},
            "latest": {"unique": aj.Unique(by=["account"], while_="queued", on_conflict="replace")},
            "limited": {"limits": aj.Concurrency(1, by="account", key="limited")},
            "rated": {"limits": aj.Rate(1, per=RATE_PERIOD)},
            "weighted": {"limits": aj.Rate(BUDGET, per=RATE_PERIOD, cost="tokens")},
            "paced": {"limits": aj.Rate(1, per=RATE_PERIOD)},
            "breaker": {"limits": aj.Breaker(after=2, of=3, pause=RATE_PERIOD)},
            "ordered": {"limits": aj.Ordered(by="account")},
            "held": {"limits": aj.Ordered(by="account", on_dead_letter="hold")},
            "chunked": {"chunk": aj.Chunk(3, wait=2, by="account")},
            "streamed": {"timeout": LATENCY - 1, "on_lease_loss": "continue"},
            "deadline": {"deadline": DEADLINE},
            "order": {"messages": {"approved": None}},
            "pack": {"retention": BACKOFF},
            "remote": {"queue": REMOTE_QUEUE},
        }.get(name, {})

    def _default(self, name: str) -> Callable[..., Any]:
        async def perform(item: self._model, ctx: aj.JobContext) -> int:
            check_policy(get_service().ledger, item.number, ctx, self.attempts, self.timeout)
            await call(name, item)
            return item.number

        async def link(item: self._model) -> self._model:
            await call(name, item)
            return item

        async def perform_chunk(items: list[self._model], ctx: aj.JobContext) -> list[Any]:
            calls = (get_service().call(name, item, member) for item, member in zip(items, ctx.chunk, strict=True))
            return await asyncio.gather(*calls, return_exceptions=True)

        if self._is_chunked(name):
            return perform_chunk
        return link if name.startswith("link") else perform

    def _plain_handlers(self, name: str) -> dict[str, Callable[..., Any]]:
        Item = self._model

        def sync(item: Item, ctx: aj.JobContext) -> None:
            get_service().call_sync(name, item, ctx)

        async def chunked(items: list[Item], ctx: aj.JobContext) -> None:
            for item, member in zip(items, ctx.chunk, strict=True):
                ctx.log.info("Serving %s", item.email)
                await get_service().call(name, item, member)
            for item in items:
                await self.job("followup").options(idempotency_key=f"followup-{item.number}").dispatch(item)

        async def streamed(item: Item, ctx: aj.JobContext) -> None:
            await ctx.write_stream("first")
            await ctx.write_stream(ctx.attempt)
            await call(name, item)
            await ctx.write_stream("last")

        async def scheduled(item: Item, ctx: aj.JobContext) -> None:
            tick = ctx.meta.get("tick") and datetime.fromisoformat(ctx.meta["tick"])
            is_tick = tick and not (tick.second or tick.microsecond)
            await call(f"tick{tick.minute % 2 + 1}" if is_tick else "manual", item)

        async def completed(item: Item, ctx: aj.JobContext, session: Any = Depends(get_session)) -> None:
            await call(name, item)
            session.add(Row(number=item.number, part=0))
            await ctx.complete_in(session)

        async def checkpointed(item: Item, ctx: aj.JobContext, session: Any = Depends(get_session)) -> None:
            if not ctx.state:
                session.add(Row(number=item.number, part=0))
                try:
                    await ctx.checkpoint(part=1)
                except aj.InvalidOption:  # The refusal says to commit first.
                    await commit(session)
                    await ctx.checkpoint(part=1)
            await call(name, item)
            session.add(Row(number=item.number, part=1))
            await commit(session)

        async def promoted(item: Item) -> None:
            await call("reserve", item, item.number)
            await call("confirm", item, item.number)

        async def piece(item: Item) -> None:
            """Do nothing, which keeps a fan-out cheap."""

        async def parameters(**fields: Any) -> None:
            await call(name, Item(**fields))

        vars(parameters).update(__signature__=inspect.signature(Item))
        parameters.__annotations__ = {field: info.annotation for field, info in Item.model_fields.items()}

        handlers = {handler.__name__: handler for handler in (parameters, sync, chunked, streamed, scheduled, piece)}
        if "make_durable" not in self.changes:
            handlers["promoted"] = promoted
        if name in ("completed", "checkpointed"):
            handlers[name] = aj.inject(dependencies)(completed if name == "completed" else checkpointed)
        return handlers

    def _waiting_handlers(self, name: str) -> dict[str, Callable[..., Any]]:
        Item = self._model

        def configure(child: str, item: Item) -> Any:
            """Delay the innermost children, so that the waits last until other events happen."""
            delay = None if child in AWAITED else CHILD_DELAY
            return self.job(child).options(idempotency_key=f"child-{item.number}", delay=delay)

        def without_edit(item: Item) -> Item:
            """Return the payload that the children already have, because their keys refuse any other."""
            return item.model_copy(update={"revision": 0})

        async def parent(item: Item) -> None:
            children = [await configure(child, item).dispatch(without_edit(item)) for child in AWAITED[name]]
            await asyncio.gather(*(child.result() for child in children))
            await call(name, item)

        async def chain_parent(item: Item) -> None:
            first, second = AWAITED[name]
            payload = without_edit(item)
            # An upcast dead-letters a link that takes input, and each retry of this handler would supersede its replay.
            chain = aj.chain(configure(first, item).step(payload), self.job(second).step(payload))
            try:
                last_link = await chain.dispatch()
            except aj.IdempotencyConflict as error:  # An earlier attempt's chain has lost its first link to a deletion.
                last_link = self.job(second).handle(error.run_id)
            await last_link.result()
            await call(name, item)

        return dict.fromkeys(AWAITED, parent) | {"chain_parent": chain_parent}

    def _durable_handlers(self, name: str) -> dict[str, Callable[..., Any]]:
        Item = self._model

        async def send_receipt(item: Item, ctx: aj.DurableContext) -> None:
            try:
                await ctx.step("text", reject)
            except aj.StepFailed:
                await ctx.step("receipt", call, "receipt", item)

        async def order(item: Item, ctx: aj.DurableContext) -> None:
            if "add_step" in self.changes:
                await ctx.step("audit", call, "audit", item)
            await ctx.step("charge", call, "charge", item)
            pause = "grace period" if "rename_sleep" in self.changes and name in SAGAS else "cooling-off"
            try:
                await ctx.gather(send_receipt(item, ctx), ctx.sleep(pause, SLEEP))
                await ctx.wait_for(await ctx.dispatch("pack", self.job("pack"), item))
                await ctx.wait_for("approved")
                if "bug" in get_service().outages:
                    raise KeyError("bug")
                str(await ctx.step("ship", call, "ship", item))  # Using a result ends a dry run.
            except (Exception, aj.RunCanceled):
                if name in SAGAS:
                    await ctx.compensate("refund", call, "refund", item)
                await ctx.options(shield=True).step("alert", alert)
                raise

        async def promoted(item: Item, ctx: aj.DurableContext) -> None:
            await ctx.step("reserve", call, "reserve", item, item.number)
            await ctx.sleep("hold", SLEEP)
            await ctx.step("confirm", call, "confirm", item, item.number)

        async def paced(item: Item, ctx: aj.DurableContext) -> None:
            now = await ctx.now("start")
            await ctx.sleep("align", SLEEP - now.timestamp() % SLEEP)
            await ctx.step("call", call, name, item)

        async def resubmitted(item: Item, ctx: aj.DurableContext) -> None:
            try:
                await ctx.options(retry=aj.Retry(1)).step("submit", call, name, item)
            except aj.StepFailed as error:
                raise aj.RetryLater(BACKOFF) from error

        async def subscription(item: Item, ctx: aj.DurableContext) -> None:
            await ctx.step("bill", call, f"month{item.month}", item)
            if item.month == 1:
                await ctx.sleep("month", SLEEP)
                raise aj.ContinueAsNew(item.model_copy(update={"month": 2}))

        async def recorded(item: Item, ctx: aj.DurableContext) -> None:
            await ctx.step("save", save_and_report, item, ctx)

        async def agent(item: Item, ctx: aj.DurableContext) -> None:
            model = "new" if "upgrade_model" in self.changes else "old"
            await build_agent().run("Help.", deps=item, model=model)
            await ctx.sleep("review", SLEEP)
            await ctx.step("reply", call, "reply", item)

        async def fan_out(item: Item, ctx: aj.DurableContext) -> None:
            pieces = [self.job("piece").options(delay=BACKOFF if index else 1) for index in range(PIECES)]
            children = await ctx.gather(*(ctx.dispatch(f"piece {n}", piece, item) for n, piece in enumerate(pieces)))
            await ctx.gather(*map(ctx.wait_for, children))
            await ctx.step("assemble", call, "assemble", item)

        async def fallback(item: Item, ctx: aj.DurableContext) -> None:
            try:
                await ctx.wait_for(await ctx.dispatch("first card", self.job("card1"), item))
            except aj.RunFailed:
                await ctx.wait_for(await ctx.dispatch("second card", self.job("card2"), item))
            await ctx.step("deliver", call, "deliver", item)

        handlers = (fan_out, fallback, promoted, paced, resubmitted, subscription, recorded, agent)
        return {handler.__name__: handler for handler in handlers} | dict.fromkeys(ORDERS, order)


get_release = lru_cache(200)(Release)


@aj.inject(dependencies)
async def save(item: Any, ctx: aj.DurableContext, session: Any = Depends(get_session)) -> None:
    await call("recorded", item)
    session.add(Row(number=item.number, part=0))
    await ctx.record_step_in(session)


async def save_and_report(item: Any, ctx: aj.DurableContext) -> None:
    """Tell the ledger if a shutdown cuts off the step after its call, while it waits for a database server."""
    try:
        await save(item, ctx)
    except asyncio.CancelledError:
        for earlier in get_service().ledger.calls:
            earlier.is_in_doubt |= (earlier.run_id, earlier.attempt) == (ctx.run_id, ctx.attempt)
        raise


@cache
def build_agent() -> Any:
    # Most scenarios have no agent, and these imports are slow.
    import pydantic_ai as ai
    from pydantic_ai.models.function import FunctionModel

    from actorjobs.integrations.pydantic_ai import Durability

    async def respond(messages: list[Any], _info: object) -> ai.ModelResponse:
        part = ai.ToolCallPart("tool", {}, tool_call_id="call") if len(messages) == 1 else ai.TextPart("Done.")
        return ai.ModelResponse(parts=[part])

    async def tool(ctx: ai.RunContext[Any]) -> str:
        await call("tool", ctx.deps)
        return "done"

    models = {name: FunctionModel(respond, model_name=name) for name in ("old", "new")}
    return ai.Agent("test", name="support", tools=[tool], capabilities=[Durability(models=models)])
