"""Operations that create runs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from sqlalchemy import create_engine, update

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import Claim
from actorjobs._model.durable import GENERATED_KEY
from actorjobs._model.merging import COMMIT
from actorjobs._model.run import Accepted, Envelope, Outcome, new_id
from actorjobs._store.schema.tables import schedules
from actorjobs.errors import DuplicateRun, IdempotencyConflict
from tests.store.conformance.features.dependencies import after
from tests.store.conformance.features.schedules import put, schedule, tick
from tests.store.conformance.support import JOB, build_settlement, envelope, insert_runs, take
from tests.store.round_trips.support import Trial, operation

DEBOUNCE = Unique(while_="queued", on_conflict="replace")
_NO_TLS = {
    "mysql+pymysql": {"ssl_disabled": True},
    "postgresql+psycopg": {"sslmode": "disable", "gssencmode": "disable"},
}


def build(trial: Trial, rule: Unique | None = None, *, keyed: bool = False, **fields: Any) -> list[Envelope]:
    """Build envelopes that differ in tenant, payload, and key. A list gives each its own value."""
    common = {"unique": rule and rule.to_json()}
    return [
        envelope(
            **{"tenant": f"t{n}", "payload": {"n": n}, "idempotency_key": f"k{n}" if keyed else None, **common}
            | {name: value[n] if isinstance(value, list) else value for name, value in fields.items()}
        )
        for n in range(trial.size)
    ]


async def start(trial: Trial, envelopes: Sequence[Envelope]) -> list[Claim]:
    await insert_runs(trial.store, *envelopes)
    claims = {claim.run_id: claim for claim in await take(trial.store, queue=envelopes[0].queue, limit=1000)}
    return [claims[item.id] for item in envelopes]


async def finish(
    trial: Trial, claims: Sequence[Claim], outcome: Outcome = Outcome.SUCCEEDED, **fields: Any
) -> list[str]:
    assert all(await trial.store.attempts.settle([build_settlement(claim, outcome, **fields) for claim in claims]))
    return [claim.run_id for claim in claims]


async def open_batches(trial: Trial) -> list[str]:
    return [await trial.store.batches.open(new_id(), "import") for _ in range(trial.size)]


async def repeat(trial: Trial, envelopes: Sequence[Envelope], ids: Sequence[str], *, replaced: bool = False) -> None:
    with trial.measure():
        results = await trial.store.dispatches.insert(envelopes)
    assert results == [Accepted(run_id=existing, existing=True, replaced=replaced) for existing in ids]


@operation("plain", at_most=4)
@operation("keyed", keyed=True)
@operation("unique", rule=Unique())
@operation("debounced", rule=DEBOUNCE)
@operation("per period", rule=Unique(period=86400))
@operation("by admin", dispatched_by="ann")
async def dispatch(trial: Trial, **fields: Any) -> None:
    with trial.measure():
        await insert_runs(trial.store, *build(trial, **fields))


@operation("keys", size=200, at_most=30, keyed=True)
@operation("unique", rule=Unique())
@operation("per period", rule=Unique(period=365 * 86400))
@operation("while queued", rule=Unique(while_="queued"))
@operation("debounced", rule=DEBOUNCE, replaced=True)
async def dispatch_again(trial: Trial, *, replaced: bool = False, **fields: Any) -> None:
    ids = await insert_runs(trial.store, *build(trial, **fields))
    await repeat(trial, build(trial, **fields), ids, replaced=replaced)


@operation("plain")
@operation("keyed", keyed=True)
async def redeliver(trial: Trial, **fields: Any) -> None:
    envelopes = build(trial, **fields)
    await repeat(trial, envelopes, await insert_runs(trial.store, *envelopes))


@operation()
async def debounce_one_key(trial: Trial) -> None:
    envelopes = build(trial, DEBOUNCE, tenant=None, payload={}, meta=[{"n": n} for n in range(trial.size)])
    with trial.measure():
        results = await trial.store.dispatches.insert_all(envelopes)
    assert {result.run_id for result in results} == {envelopes[0].id}
    assert (await trial.store.runs.get(envelopes[0].id)).meta == envelopes[-1].meta


@operation("keys", error=IdempotencyConflict, keyed=True)
@operation("unique", error=DuplicateRun, rule=Unique(by=("n",), on_conflict="raise"))
async def dispatch_conflicting(trial: Trial, error: type[Exception], **fields: Any) -> None:
    await insert_runs(trial.store, *build(trial, **fields, payload={"n": 1}))
    with trial.measure():
        results = await trial.store.dispatches.insert(build(trial, **fields, payload={"n": 1, "other": 2}))
    assert all(isinstance(result, error) for result in results)


@aj.job(JOB, version=2, upcast=lambda payload, version: payload)
async def upgraded(n: int) -> None: ...


@operation("keys", job=upgraded, keyed=True)
@operation("unique", job=upgraded, rule=Unique(by=("n",)))
async def dispatch_after_release(trial: Trial, job: Any, **fields: Any) -> None:
    ids = await insert_runs(trial.store, *build(trial, **fields))
    definition = get_definition(job)
    trial.store.cipher.jobs[JOB] = definition
    await repeat(trial, build(trial, **fields, job=definition.name, version=definition.version), ids)


@operation()
async def take_over_failed_keys(trial: Trial) -> None:
    store = trial.store
    batches = await open_batches(trial)
    claims = await start(trial, build(trial, keyed=True, batch=batches))
    dependents = await insert_runs(store, *(after(claim.run_id) for claim in claims))
    await finish(trial, claims, Outcome.FAILED, permanent=True)
    with trial.measure():
        ids = await insert_runs(store, *build(trial, keyed=True))
    assert [run.batch for run in await store.runs.get_each(ids)] == batches
    assert [link.depends_on_id for link in await store.graph.list_for_runs(dependents)] == ids


@operation()
async def replace_retrying(trial: Trial) -> None:
    rule = Unique(by=("n",), on_conflict="replace")
    claims = await start(trial, build(trial, rule, payload={"n": 1}))
    error = aj.types.ErrorInfo(name="ValueError", message="old payload")
    ids = await finish(trial, claims, Outcome.FAILED, delay=3600, error=error)
    await repeat(trial, build(trial, rule, payload={"n": 1, "other": 2}), ids, replaced=True)
    assert all("removed" in run.errors[0].message for run in await trial.store.runs.get_each(ids))


@operation()
async def dispatch_dependents_twice(trial: Trial) -> None:
    upstream = [after(other).after for other in await insert_runs(trial.store, *build(trial))]
    fields: dict[str, Any] = {"keyed": True, "after": upstream, "batch": await open_batches(trial)}
    with trial.measure():
        ids = await insert_runs(trial.store, *build(trial, **fields))
    await repeat(trial, build(trial, **fields), ids)


@operation()
async def adopt_and_refill(trial: Trial) -> None:
    ids = await insert_runs(trial.store, *build(trial, Unique()))
    batches = await open_batches(trial)
    await repeat(trial, build(trial, Unique(), batch=batches), ids)
    for batch in batches:
        await trial.store.batches.cancel(batch)
    await repeat(trial, build(trial, Unique(), batch=batches), ids)


@operation()
async def dispatch_from_repeated_steps(trial: Trial) -> None:
    parents = await finish(trial, await start(trial, build(trial)), Outcome.FAILED)
    keys = [f"{GENERATED_KEY}{parent}:step:digest:0" for parent in parents]
    fields: dict[str, Any] = {"parent": parents, "idempotency_key": keys, "queue": "children"}
    with trial.measure():
        ids = await insert_runs(trial.store, *build(trial, **fields))
    assert await take(trial.store)
    await repeat(trial, build(trial, **fields), ids)


@operation("keys", keyed=True)
@operation("replaced", rule=Unique(on_conflict="replace"))
@operation("debounced", rule=DEBOUNCE)
async def dispatch_in_transaction(trial: Trial, **fields: Any) -> None:
    ids = await insert_runs(trial.store, *build(trial, **fields))
    url = trial.store.engine.url
    driver = "mysql+pymysql" if url.get_backend_name() == "mysql" else "postgresql+psycopg"
    engine = create_engine(url.set(drivername=driver), connect_args=_NO_TLS[driver])

    def dispatch() -> Sequence[Accepted]:
        try:
            with engine.begin() as tx, trial.measure():
                return trial.store.dispatches.insert_in_sync([*build(trial, **fields), *map(after, ids)], tx)
        finally:
            engine.dispose()

    results = (await asyncio.to_thread(dispatch))[: trial.size]
    await trial.store.dependencies.unblock([COMMIT], ())
    runs = await trial.store.runs.resolve([result.run_id for result in results])
    assert [run.id for run in runs] == ids


@operation()
async def merge_deferred(trial: Trial) -> None:
    await insert_runs(trial.store, *build(trial, DEBOUNCE))
    async with trial.store.engine.begin() as tx:
        await trial.store.dispatches.insert_all(build(trial, DEBOUNCE), tx)
    with trial.measure():
        assert len((await trial.store.dependencies.unblock([COMMIT], ())).joined) == trial.size


@operation()
async def declare_and_fire_schedules(trial: Trial) -> None:
    store = trial.store
    for every in (60, 3600):
        with trial.measure():
            await put(
                store,
                *(schedule(f"s{n}", job=job, every=every) for n, job in enumerate(build(trial))),
                is_declared=True,
            )
    due = (await store.schedules.get("s0")).next_at - timedelta(hours=1)
    async with store.engine.begin() as connection:
        await connection.execute(update(schedules).values(next_at=due, due_at=due))
    with trial.measure():
        assert len((await tick(store)).runs) == trial.size
