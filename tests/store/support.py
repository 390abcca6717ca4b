"""Build jobs and journals, and access the stored rows of runs."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Executable, Row, select, update

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import Claim
from actorjobs._model.durable import Entry
from actorjobs._model.encoded import Encoded
from actorjobs._model.run import Outcome, RunState
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.store import Store
from tests.store.conformance.support import JOB, QUEUE, claim_new_run, end


def define(name: str = JOB, **options: Any) -> Definition:
    """Declare a job in the conformance suite's queue."""

    @aj.job(name, queue=QUEUE, **options)
    async def perform(n: int = 0, customer: str | None = None, units: int = 1) -> None: ...

    return get_definition(perform)


def build_cipher(job: Definition) -> Cipher:
    """Return the `cipher=` of a store whose process has this job."""
    return Cipher(jobs={job.name: job})


def build_encrypting_cipher() -> Cipher:
    """Return the `cipher=` of a store with an encryption key of its own."""
    return Cipher(aj.Keys(aj.Keys.generate()))


async def fetch(store: Store, query: Executable) -> list[Row[Any]]:
    return await store._database.read(lambda connection: list(connection.execute(query)))


async def execute(store: Store, statement: Executable) -> None:
    await store._database.write(lambda connection: connection.execute(statement))


async def read_row(store: Store, run_id: str) -> Row[Any]:
    [row] = await fetch(store, select(runs).where(runs.c.id == run_id))
    return row


async def write_row(store: Store, run_id: str, **values: Any) -> None:
    await execute(store, update(runs).where(runs.c.id == run_id).values(values))


async def read_last_event(store: Store, run_id: str) -> tuple[str, RunState, dict[str, Any]]:
    entry = (await store.runs.history(run_id))[-1]
    return entry.event, entry.state, dict(entry.detail)


async def record_step(
    store: Store, claim: Claim, name: str = "charge", kind: str = "step", result: str | None = None, **fields: Any
) -> None:
    """Add an entry to the journal of a running run. It is done unless `state` is passed."""
    entry = Entry(name, kind, result=result and Encoded(result), **{"state": "done", **fields})
    assert list(await store.journal.save([(claim.fence, entry)])) == [True]


async def end_with_journal(store: Store, outcome: Outcome, delay: float = 0.0, **fields: Any) -> Claim:
    """Create a run whose first attempt records a step. A failure is permanent."""
    claim = await claim_new_run(store, **fields)
    await record_step(store, claim)
    await end(store, claim, outcome, delay=delay, permanent=True)
    return claim


async def fail_with_compensation(store: Store, compensation_state: str = "done", **fields: Any) -> Claim:
    """Create a dead letter that has compensated for its only step, or has tried to."""
    claim = await claim_new_run(store, **fields)
    await record_step(store, claim)
    await record_step(store, claim, "refund", "compensation", seq=1, state=compensation_state)
    await end(store, claim, Outcome.FAILED, permanent=True)
    return claim
