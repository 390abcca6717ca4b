"""The fixture that holds every test to `lifecycle.TABLE`."""

from __future__ import annotations

import pytest
from sqlalchemy import update

from actorjobs._model.run import RunState
from actorjobs._store import states
from actorjobs._store.schema.tables import runs
from actorjobs._store.store import Store
from tests.store.conformance.support import cancel_run, envelope, insert_runs
from tests.store.databases import Stores
from tests.support.state_changes import check_state_changes


@pytest.fixture(params=["file", "memory"])
async def watched(request: pytest.FixtureRequest, stores: Stores, sqlite_url: str) -> Store:
    return await stores.open(sqlite_url if request.param == "file" else "sqlite://")


async def test_change_that_the_table_lacks_fails_the_test(watched: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    [run_id] = await insert_runs(watched, envelope())
    ended = states.ended
    monkeypatch.setattr(states, "ended", lambda _, now: ended(RunState.SUCCEEDED, now))
    await cancel_run(watched, run_id)
    with pytest.raises(AssertionError, match=r"(?s)queued -> succeeded.* in cancel_locked"):
        check_state_changes()


async def test_a_test_may_forge_any_state(watched: Store) -> None:
    await insert_runs(watched, envelope())
    await watched._database.write(lambda connection: connection.execute(update(runs).values(state="succeeded")))
    check_state_changes()
