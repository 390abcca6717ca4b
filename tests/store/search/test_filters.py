"""Each criterion of a filter selects exactly its runs, because bulk operations change whatever matches."""

from __future__ import annotations

from typing import Any

from actorjobs._model.run import RunFilter, RunState
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.support import create_run_in


async def test_each_criterion_selects_its_runs(store: Store, foreign: Store, clock: VirtualClock) -> None:
    await create_run_in(foreign, RunState.QUEUED, tenant="acme")
    old = await create_run_in(store, RunState.DEAD_LETTERED, job="mail:send", tenant="acme", tags=["urgent"])
    await clock.advance(1)
    new = await create_run_in(
        store, RunState.CANCELED, replay_of=old.id, idempotency_key="order-7", payload={"user": {"name": "Zoe"}}
    )
    cases: list[tuple[dict[str, Any], list[str]]] = [
        ({}, [new.id, old.id]),
        ({"state": (RunState.CANCELED,)}, [new.id]),
        ({"job": "mail:*"}, [old.id]),
        ({"job": new.job}, [new.id]),
        ({"queue": new.queue}, [new.id]),
        ({"tenant": "acme"}, [old.id]),
        ({"tenant": "acme\0"}, []),
        ({"tag": "urgent"}, [old.id]),
        ({"tag": "urge"}, []),
        ({"tag": "urgent\0"}, []),
        ({"parent": old.id}, []),
        ({"worker": "other"}, []),
        ({"idempotency_key": "order-7"}, [new.id]),
        ({"since": clock.now()}, [new.id]),
        ({"until": clock.now()}, [old.id]),
        ({"finished_since": clock.now()}, [new.id]),
        ({"replayed": True}, [old.id]),
        ({"replayed": False}, [new.id]),
        ({"is_replay": True}, [new.id]),
        ({"is_replay": False}, [old.id]),
        ({"has_journal": True}, []),
        ({"has_journal": False}, [new.id, old.id]),
        ({"payload": {"user.name": "Zoe"}}, [new.id]),
        ({"search": "zoe"}, [new.id]),
        ({"search": "order-7"}, [new.id]),
        ({"search": "mail urgent"}, [old.id]),
        ({"search": "mail zoe"}, []),
        ({"search": old.id[-12:]}, [old.id]),
        ({"search": old.id[:23]}, [old.id]),
    ]
    for criteria, expected in cases:
        page = await store.runs.list(RunFilter(**criteria), limit=9, cursor=None, seconds=60)
        assert [run.id for run in page] == expected, criteria
