"""Uniqueness: at most one run of a kind alive, whoever asks and how often; an index decides."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import Engine, event

from actorjobs._jobs import Unique
from actorjobs._model.claims import Claim
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import Accepted, Envelope, Outcome, RunFilter, RunState, parse_trace_id
from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs.errors import DuplicateRun, InvalidOption
from tests.store.conformance.support import (
    OWNER,
    StoreSetting,
    Travel,
    accepted,
    brought_to,
    end,
    envelope,
    noted,
    run_id,
    take,
)

PAYLOAD = {"email": "ann@example.org", "n": 1}
OLD_TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
NEW_TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def unique(rule: Unique | None = None, **fields: Any) -> Envelope:
    """An envelope of a run that is to be unique: by its whole payload, unless the rule says otherwise."""
    return envelope(**{"payload": PAYLOAD, "unique": (rule or Unique()).to_json()} | fields)


async def existing(store: Store, asked: Envelope) -> str:
    """Dispatch; the id of the run that is there already."""
    [answer] = await store.dispatches.insert([asked])
    assert isinstance(answer, Accepted), answer
    assert answer.existing
    return answer.run_id


class Uniqueness(StoreSetting):
    @pytest.mark.core
    async def test_a_twin_is_returned(self, store: Store) -> None:
        [first] = await accepted(store, unique())
        assert await existing(store, unique()) == first
        run = await store.runs.get(first)
        assert run.unique_digest is not None
        assert run.uniqueness_config == Unique().to_json()

    async def test_a_twin_may_be_an_error_that_names_it(self, store: Store) -> None:
        rule = Unique(on_conflict="raise")
        [first] = await accepted(store, unique(rule))
        [answer] = await store.dispatches.insert([unique(rule)])
        assert isinstance(answer, DuplicateRun)
        assert answer.run_id == first
        assert first in str(answer)

    async def test_of_twins_in_one_group_the_first_is_accepted(self, store: Store) -> None:
        answers = await store.dispatches.insert([unique() for _ in range(4)])
        first = answers[0]
        assert isinstance(first, Accepted)
        assert [isinstance(one, Accepted) and (one.run_id, one.existing) for one in answers] == [
            (first.run_id, index > 0) for index in range(4)
        ]

    @pytest.mark.parametrize(
        "options", [{"unique": Unique().to_json()}, {"idempotency_key": "one"}], ids=["place", "key"]
    )
    async def test_a_group_of_twins_asks_only_once(self, store: Store, options: dict[str, Any]) -> None:
        """While it asks, it holds locks that other processes wait for."""
        asked = list[str]()

        def note(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            asked.append(statement)

        [first] = await accepted(store, envelope(payload=PAYLOAD, **options))
        event.listen(Engine, "before_cursor_execute", note)
        try:
            answers = await store.dispatches.insert([envelope(payload=PAYLOAD, **options) for _ in range(50)])
        finally:
            event.remove(Engine, "before_cursor_execute", note)
        assert answers == [Accepted(run_id=first, existing=True)] * 50
        assert len(asked) < 50

    async def test_what_differs_is_no_twin(self, store: Store) -> None:
        base = Unique(("email",))
        await accepted(store, unique(base))
        assert await existing(store, unique(base, payload=PAYLOAD | {"n": 2}))
        await accepted(
            store,
            unique(base, payload=PAYLOAD | {"email": "ben@example.org"}),
            unique(base, tenant="acme"),
            unique(base, job="suite:other"),
            unique(Unique(("email", "n"))),
            unique(Unique()),
            unique(Unique(), constructor_args={"locale": "de"}),
            envelope(payload=PAYLOAD),
        )

    async def test_the_order_of_keys_makes_no_difference(self, store: Store) -> None:
        [first] = await accepted(store, unique(payload={"a": 1, "b": {"c": 2, "d": 3}}))
        assert await existing(store, unique(payload={"b": {"d": 3, "c": 2}, "a": 1})) == first

    async def test_namespaces_do_not_share_places(self, store: Store, foreign: Store) -> None:
        await accepted(store, unique())
        await accepted(foreign, unique())

    @pytest.mark.parametrize("state", list(RunState))
    async def test_a_run_counts_until_it_is_over(self, store: Store, state: RunState) -> None:
        run = await brought_to(store, state, payload=PAYLOAD, unique=Unique().to_json())
        if state in TERMINAL:
            assert run.unique_digest is None
            await accepted(store, unique())
        else:
            assert await existing(store, unique()) == run.id

    @pytest.mark.parametrize("state", list(RunState))
    async def test_a_run_may_count_until_it_starts(self, store: Store, state: RunState) -> None:
        rule = Unique(while_="queued")
        run = await brought_to(store, state, payload=PAYLOAD, unique=rule.to_json())
        if state in WAITING:
            assert await existing(store, unique(rule)) == run.id
        else:
            await accepted(store, unique(rule))

    @pytest.mark.parametrize("state", list(RunState))
    async def test_within_a_period_one_may_succeed(self, store: Store, travel: Travel, state: RunState) -> None:
        rule = Unique(period=3600)
        run = await brought_to(store, state, payload=PAYLOAD, unique=rule.to_json())
        if state in REOPENABLE:
            [second] = await accepted(store, unique(rule))
            with pytest.raises(DuplicateRun):
                await store.runs.reopen(run.id, None, None)
        else:
            second = run.id
        assert await existing(store, unique(rule)) == second
        await travel(3600)
        await accepted(store, unique(rule))

    async def test_a_run_that_is_retried_has_its_place_in_the_period_again(self, store: Store) -> None:
        rule = Unique(period=3600)
        run = await brought_to(store, RunState.DEAD_LETTERED, payload=PAYLOAD, unique=rule.to_json())
        await store.runs.reopen(run.id, None, None)
        assert await existing(store, unique(rule)) == run.id

    @pytest.mark.core
    async def test_a_replaced_twin_takes_the_new_content(self, store: Store) -> None:
        rule = Unique(("email",), on_conflict="replace")
        [first] = await accepted(store, unique(rule, tags=("old",), delay=60))
        newer = unique(rule, payload=PAYLOAD | {"n": 2}, tags=("new",), meta={"who": 2}, priority=9, max_attempts=2)
        assert await existing(store, newer) == first
        run = await store.runs.get(first)
        assert (run.payload, run.tags, run.meta) == (PAYLOAD | {"n": 2}, ("new",), {"who": 2})
        assert (run.priority, run.max_attempts, run.state) == (9, 2, RunState.SCHEDULED)
        assert "replaced" in [entry.event for entry in await store.runs.history(first)]
        [claim] = await take(store)
        assert (claim.run_id, claim.attempt) == (first, 1)

    @pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.SNOOZED, Outcome.INTERRUPTED, Outcome.LOST])
    async def test_a_replaced_run_starts_afresh(
        self, store: Store, travel: Travel, clock: Clock, outcome: Outcome
    ) -> None:
        """What was begun for the old payload is nothing to the new one: only who the run is and its record stay."""
        rule = Unique(("email",), on_conflict="replace")
        old = unique(rule, traceparent=OLD_TRACE, parent=run_id(), max_attempts=3, expires_in=600, tags=("old",))
        [first] = await accepted(store, old)
        accepted_at = (await store.runs.get(first)).inserted_at
        for last in (Outcome.FAILED, outcome):
            [claim] = await take(store)
            assert await noted(store, claim.fence, "progress", '{"fraction":0.5}')
            assert await noted(store, claim.fence, "checkpoint", '{"row":500}')
            await end(store, claim, last)
            await travel(60)
        await self.limit(store, first, "limited")
        record = await store.runs.attempts(first)

        fresh = unique(rule, payload=PAYLOAD | {"n": 2}, traceparent=NEW_TRACE, max_attempts=2, delay=5)
        assert await existing(store, fresh) == first
        replaced = await store.runs.get(first)
        # The same dispatch where nothing stood in its way.
        await store.runs.cancel(first, None, None)
        [other] = await accepted(store, fresh.model_copy(update={"id": run_id()}))
        assert replaced == replace(
            await store.runs.get(other),
            id=first,
            errors=replaced.errors,
            attempt=2,
            claimed_at=replaced.claimed_at,
            claimed_by=OWNER,
            attempted_at=replaced.attempted_at,
        )
        assert replaced.inserted_at == clock.now()
        assert await store.runs.attempts(first) == record
        assert {attempt.trace_id for attempt in record} == {parse_trace_id(OLD_TRACE)}
        history = await store.runs.history(first)
        assert (history[0].event, history[0].at) == ("accepted", accepted_at)

    async def test_a_replaced_run_has_all_the_attempts_of_its_dispatch(self, store: Store) -> None:
        rule = Unique(("email",), on_conflict="replace")
        await accepted(store, unique(rule, max_attempts=3))
        for _ in range(2):
            [claim] = await take(store)
            await end(store, claim, Outcome.FAILED)
        await existing(store, unique(rule, payload=PAYLOAD | {"n": 2}, max_attempts=3))
        for number in (3, 4, 5):
            [claim] = await take(store)
            assert (claim.attempt, claim.failures) == (number, number - 3)
            run = await end(store, claim, Outcome.FAILED)
            assert (run.state is RunState.DEAD_LETTERED) == (number == 5)

    async def test_debouncing_starts_the_wait_anew(self, store: Store, travel: Travel) -> None:
        rule = Unique(("email",), while_="queued", on_conflict="replace")
        [first] = await accepted(store, unique(rule, delay=10))
        for n in (2, 3):
            await travel(8)
            assert await existing(store, unique(rule, payload=PAYLOAD | {"n": n}, delay=10)) == first
        await travel(9)
        assert await take(store) == []
        await travel(1.5)
        [claim] = await take(store)
        assert claim.run_id == first
        assert claim.payload == '{"email":"ann@example.org","n":3}'

    async def test_keeping_the_latest_lets_one_wait_behind_the_one_that_runs(self, store: Store) -> None:
        rule = Unique(("email",), while_="queued", on_conflict="replace")
        await accepted(store, unique(rule))
        [running] = await take(store)
        [waiting] = await accepted(store, unique(rule, payload=PAYLOAD | {"n": 2}))
        assert await existing(store, unique(rule, payload=PAYLOAD | {"n": 3})) == waiting
        assert (await end(store, running)).state is RunState.SUCCEEDED
        assert (await store.runs.get(waiting)).payload["n"] == 3

    @pytest.mark.core
    @pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.SNOOZED, Outcome.INTERRUPTED, Outcome.LOST])
    async def test_the_older_run_is_not_performed_after_the_newer_one(self, store: Store, outcome: Outcome) -> None:
        rule = Unique(("email",), while_="queued", on_conflict="replace")
        await accepted(store, unique(rule))
        [old] = await take(store)
        [newer] = await accepted(store, unique(rule, payload=PAYLOAD | {"n": 2}))
        [new] = await take(store)
        assert new.run_id == newer
        ended = await end(store, old, outcome)
        assert (ended.state, ended.reason) == (RunState.CANCELED, "a newer run has taken its place")
        with pytest.raises(DuplicateRun, match=f"run {newer} does its work now"):
            await store.runs.reopen(old.run_id, None, None)
        assert (await end(store, new, outcome)).state not in TERMINAL
        assert await existing(store, unique(rule, payload=PAYLOAD | {"n": 3})) == newer  # it has its place again

    async def test_a_refused_group_takes_no_place(self, store: Store) -> None:
        rule = Unique(("email",), while_="queued")
        await accepted(store, unique(rule))
        [old] = await take(store)
        strict = Unique(on_conflict="raise")
        await accepted(store, unique(strict, job="suite:strict"))
        for begin in self.transactions(store).values():
            async with begin() as transaction:
                group = [unique(rule), unique(strict, job="suite:strict")]
                with pytest.raises(DuplicateRun):
                    await store.dispatches.insert_all(group, transaction.tx)
                await transaction.commit()
        assert (await end(store, old, Outcome.FAILED)).state is RunState.RETRYING

    async def test_debouncing_may_have_a_longest_wait(self, store: Store, travel: Travel) -> None:
        rule = Unique(("email",), on_conflict="replace", max_wait=20)
        [first] = await accepted(store, unique(rule, delay=10))
        for n in (2, 3):
            await travel(8)
            assert await existing(store, unique(rule, payload=PAYLOAD | {"n": n}, delay=10)) == first
        await travel(5)
        [claim] = await take(store)
        assert claim.payload == '{"email":"ann@example.org","n":3}'

    async def test_a_twin_that_runs_is_not_replaced(self, store: Store) -> None:
        rule = Unique(("email",), on_conflict="replace")
        run = await brought_to(store, RunState.RUNNING, payload=PAYLOAD, unique=rule.to_json())
        assert await existing(store, unique(rule, payload=PAYLOAD | {"n": 2})) == run.id
        assert (await store.runs.get(run.id)).payload == PAYLOAD

    async def test_a_reopened_run_takes_its_place_again(self, store: Store) -> None:
        run = await brought_to(store, RunState.DEAD_LETTERED, payload=PAYLOAD, unique=Unique().to_json())
        again = await store.runs.reopen(run.id, None, None)
        assert again.unique_digest is not None
        assert await existing(store, unique()) == run.id

    async def test_a_run_whose_place_is_taken_cannot_be_reopened(self, store: Store) -> None:
        run = await brought_to(store, RunState.CANCELED, payload=PAYLOAD, unique=Unique().to_json())
        [newer] = await accepted(store, unique())
        with pytest.raises(DuplicateRun) as refusal:
            await store.runs.reopen(run.id, None, None)
        assert refusal.value.run_id == newer
        assert (await store.runs.get(run.id)).state is RunState.CANCELED

    async def test_a_replay_is_not_unique(self, store: Store) -> None:
        [first] = await accepted(store, unique())
        assert (await store.runs.envelope(first)).unique is None

    async def test_all_or_none_with_a_twin(self, store: Store) -> None:
        rule = Unique(on_conflict="raise")
        await accepted(store, unique(rule))
        with pytest.raises(DuplicateRun, match="envelope 1"):
            await store.dispatches.insert_all([envelope(job="suite:alone"), unique(rule)])
        assert len(await store.runs.list(RunFilter(job="suite:alone"), limit=10, cursor=None)) == 0

    async def test_nothing_is_replaced_by_a_group_that_is_refused(self, store: Store) -> None:
        keep, strict = Unique(("email",), on_conflict="replace"), Unique(("n",), on_conflict="raise")
        first, _ = await accepted(store, unique(keep), unique(strict, job="suite:strict"))
        for begin in (None, *self.transactions(store).values()):
            newer = [unique(keep, payload=PAYLOAD | {"n": 8}), unique(strict, job="suite:strict")]
            if begin is None:
                with pytest.raises(DuplicateRun, match="envelope 1"):
                    await store.dispatches.insert_all(newer)
            else:
                async with begin() as transaction:
                    with pytest.raises(DuplicateRun, match="envelope 1"):
                        await store.dispatches.insert_all(newer, transaction.tx)
                    await transaction.commit()
            assert (await store.runs.get(first)).payload == PAYLOAD

    async def test_a_group_may_replace(self, store: Store) -> None:
        rule = Unique(("email",), on_conflict="replace")
        [first] = await accepted(store, unique(rule))
        newer = [unique(rule, payload=PAYLOAD | {"n": n}) for n in (2, 3)]
        answers = await store.dispatches.insert_all(newer)
        assert list(answers) == [Accepted(run_id=first, existing=True, replaced=True)] * 2
        run = await store.runs.get(first)
        assert run.payload["n"] == 3

    async def test_a_key_that_would_replace_twice_is_refused(self, store: Store) -> None:
        [answer] = await store.dispatches.insert([unique(Unique(on_conflict="replace"), idempotency_key="k")])
        assert isinstance(answer, InvalidOption)

    async def test_a_key_goes_before_a_place(self, store: Store) -> None:
        [first] = await accepted(store, unique(idempotency_key="k"))
        assert await existing(store, unique(Unique(on_conflict="raise"), idempotency_key="k")) == first

    @pytest.mark.core
    async def test_many_callers_get_one_run(self, store: Store, twin: Store) -> None:
        async def ask(through: Store) -> str:
            [answer] = await through.dispatches.insert([unique()])
            assert isinstance(answer, Accepted), answer
            return answer.run_id

        ids = await asyncio.gather(*(ask(through) for through in (store, twin) for _ in range(15)))
        assert len(set(ids)) == 1

    @pytest.mark.core
    async def test_a_dispatch_may_meet_the_claim_of_its_twin(self, store: Store, twin: Store) -> None:
        """The older run has started when the new one gets the place. Both claims succeed, and so do those of others."""
        rule = Unique(while_="queued")
        claims: list[Claim] = []

        async def perform() -> None:
            for _ in range(60):
                claims.extend(await take(twin))

        async def ask() -> None:
            for _ in range(60):
                [answer] = await store.dispatches.insert([unique(rule)])
                assert isinstance(answer, Accepted), answer

        await asyncio.gather(perform(), ask(), ask())
        [other] = await accepted(store, envelope())
        claims.extend(await take(store))
        assert claims[-1].run_id == other
        for claim in claims[:-2]:
            assert (await end(store, claim, Outcome.FAILED)).state is RunState.CANCELED

    async def test_what_stands_in_the_way_may_end_meanwhile(self, store: Store, twin: Store) -> None:
        """Dispatches race with the ends of the runs that they meet: each is answered by a run, none by an error."""

        async def finish() -> None:
            for _ in range(30):
                for claim in await take(twin):
                    await end(twin, claim)

        async def ask() -> None:
            for _ in range(30):
                [answer] = await store.dispatches.insert([unique()])
                assert isinstance(answer, Accepted), answer

        await asyncio.gather(finish(), ask(), ask())
