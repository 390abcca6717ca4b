"""Reading: get, states, list, counts, attempts, history, envelopes for replays."""

from __future__ import annotations

import itertools
from datetime import UTC, datetime
from typing import Any

import pytest

from actorjobs._model.run import After, ErrorInfo, HistoryEntry, Outcome, RunFilter, RunState
from actorjobs._store import Store
from actorjobs._store.records import RunCounts
from actorjobs._support.clock import Clock
from actorjobs.errors import InvalidOption, RunNotFound
from tests.store.conformance.support import (
    EVERYTHING,
    JOB,
    NASTY,
    OWNER,
    QUEUE,
    StoreSetting,
    Travel,
    accepted,
    brought_to,
    end,
    envelope,
    later,
    run_id,
    statements,
    take,
    taken,
)

GARBAGE = [
    "",
    " ",
    "garbage",
    "'",
    "' OR '1'='1",
    "'; DROP TABLE actorjobs_runs; --",
    "%",
    "_" * 36,
    "\x00",
    "\x00" * 36,
    "\ud800",
    "🦆" * 36,
    "00000000-0000-0000-0000-00000000000\x00",
    "A" * 100_000,
    "00000000-0000-0000-0000-000000000000",
]


async def found(store: Store, **criteria: Any) -> list[str]:
    """The ids of all runs that match, by a listing; the counts must say the same."""
    where = RunFilter(**criteria)
    page = await store.runs.list(where, limit=100, cursor=None)
    counts = await store.runs.count_by_state(where)
    assert set(counts) == set(RunState)
    assert {state: count for state, count in counts.items() if count} == {
        state: sum(run.state is state for run in page) for state in {run.state for run in page}
    }
    return [run.id for run in page]


class Reading(StoreSetting):
    async def test_runs_of_another_namespace_do_not_exist(self, store: Store, foreign: Store) -> None:
        run = await brought_to(foreign, RunState.QUEUED)
        await self._is_not_found(store, run.id)
        assert await store.runs.states([run.id]) == {}
        assert await found(store) == []
        assert await foreign.runs.get(run.id) == run

    async def test_a_run_that_does_not_exist_is_not_found(self, store: Store) -> None:
        run = await brought_to(store, RunState.QUEUED)
        for garbage in GARBAGE:
            await self._is_not_found(store, garbage)
        assert await store.runs.states([*GARBAGE, run.id]) == {run.id: RunState.QUEUED}
        assert await store.runs.get(run.id) == run

    async def test_a_waiting_run_is_read_by_one_statement(self, store: Store) -> None:
        [first] = await accepted(store, envelope())
        ids = [first, *await accepted(store, envelope(after=(After(id=first),)), envelope(tenant="acme"))]
        await store.queues.set(QUEUE, is_paused=True)
        for reading in (store.runs.get(ids[1]), store.runs.get_each(ids), store.runs.waiting(QUEUE, 10)):
            with statements() as asked:
                await reading
            assert len(asked) == 1, asked

    async def _is_not_found(self, store: Store, run_id: str) -> None:
        asked = [
            read(run_id)
            for read in (
                store.runs.get,
                store.runs.envelope,
                store.runs.attempts,
                store.runs.history,
                store.runs.delete,
            )
        ]
        asked += [change(run_id, "reason", "ann") for change in (store.runs.cancel, store.runs.reopen)]
        asked.append(store.runs.reschedule(run_id, datetime(2099, 1, 1, tzinfo=UTC), "ann"))
        for answer in asked:
            with pytest.raises(RunNotFound):
                await answer

    async def test_the_states_of_many(self, store: Store) -> None:
        runs = [await brought_to(store, state) for state in RunState]
        assert await store.runs.states([run_id(), *(run.id for run in runs)]) == {run.id: run.state for run in runs}
        assert await store.runs.states([]) == {}
        many = [run_id() for _ in range(40_000)]
        assert await store.runs.states([*many, runs[0].id]) == {runs[0].id: runs[0].state}

    # lists and counts

    async def test_a_list_is_newest_first_and_whole(self, store: Store) -> None:
        runs = [await brought_to(store, state, payload=state) for state in RunState]
        lost = await taken(store)
        runs.append(await end(store, lost, Outcome.LOST, error=ErrorInfo(name="WorkerLost", message="gone")))
        assert len(runs[-1].errors) == 1
        assert list(await store.runs.list(EVERYTHING, limit=100, cursor=None)) == runs[::-1]

    @pytest.mark.core
    async def test_filters(self, store: Store) -> None:
        by_state = {state: (await brought_to(store, state, job="suite:states")).id for state in RunState}
        one, two, three = await accepted(
            store,
            envelope(tenant="acme", tags=("red", "round"), job="suite:one"),
            envelope(tenant="Acme", tags=("redder", 'say "red"'), queue="slow"),
            envelope(tags=("Red", "blue,red", "\\", "100%")),
        )
        for state, id in by_state.items():
            assert await found(store, state=(state,), job="suite:states") == [id]
        both = (RunState.SUCCEEDED, RunState.CANCELED)
        assert sorted(await found(store, state=both)) == sorted(by_state[state] for state in both)
        assert await found(store, state=()) == []
        assert await found(store, job="suite:one") == [one]
        assert await found(store, job="suite:on") == []
        assert await found(store, job="suite:%") == []
        assert await found(store, queue="slow") == [two]
        assert await found(store, tenant="acme") == [one]
        assert await found(store, tenant="Acme") == [two]
        assert await found(store, tag="red") == [one]
        assert await found(store, tag="Red") == [three]
        assert await found(store, tag='say "red"') == [two]
        assert await found(store, tag="\\") == [three]
        assert await found(store, tag="100%") == [three]
        assert await found(store, tag="%") == []
        assert await found(store, tag="r_d") == []
        assert await found(store, tag="red,redder") == []
        assert await found(store, tag="round", tenant="acme", job="suite:one", queue=QUEUE) == [one]
        assert await found(store, tag="round", tenant="Acme") == []

    async def test_since_and_until_bound_the_acceptance(self, store: Store, travel: Travel, clock: Clock) -> None:
        times: list[datetime] = []
        new: list[str] = []
        for _ in range(3):
            times.append(clock.now())
            new += await accepted(store, envelope())
            await travel(1)
        assert await found(store, since=times[1]) == [new[2], new[1]]
        assert await found(store, since=later(times[1], 0.000_001)) == [new[2]]
        assert await found(store, until=times[1]) == [new[0]]
        assert await found(store, until=later(times[1], 0.000_001)) == [new[1], new[0]]
        assert await found(store, since=times[1], until=times[2]) == [new[1]]
        assert await found(store, since=times[2], until=times[1]) == []

    @pytest.mark.core
    async def test_a_search_finds_runs_that_have_each_word(self, store: Store) -> None:
        new = await accepted(
            store,
            envelope(payload={"mail": "ann@example.com", "discount": "100%"}, job="suite:order"),
            envelope(payload="snake_case"),
            envelope(payload="snakeXcase"),
            envelope(payload="Grüße 🦆 aus Юля"),
            envelope(payload='a\\b "c"'),
            envelope(idempotency_key="order_%7"),
            envelope(tags=("Red", "two words")),
        )
        percent, snake, other, duck, backslash, keyed, tagged = new
        for search, wanted in {
            "100%": [percent],
            "ANN@ order DISCOUNT": [percent],
            "ann@ snake": [],
            "snake_case": [snake],
            "e_c": [snake],
            "SNAKE": [other, snake],
            "GRÜSSE": [],
            "GRÜßE 🦆": [duck],
            "юля ЮЛЯ Юля": [duck],
            '"🦆 aus"': [duck],
            '"aus 🦆"': [],
            "a\\b": [backslash],
            r'"\"c\""': [backslash],
            "_%": [keyed],
            "%": [keyed, percent],
            "red": [tagged],
            '"two words"': [tagged],
            '"red two"': [],
            keyed: [keyed],
            keyed[-12:]: [keyed],
            keyed[:35]: [],
            keyed[-11:]: [],
            "' OR ''='": [],
            "": new[::-1],
        }.items():
            assert await found(store, search=search) == wanted, search

    async def test_a_search_finds_fields_at_any_depth(self, store: Store) -> None:
        number, text, inner, _ = await accepted(
            store,
            envelope(payload={"order_id": 1042}),
            envelope(payload={"order_id": "1042", "note": "x"}),
            envelope(payload={"orders": [{"order_id": 1042, "paid": True, "price": -9.5}]}),
            envelope(payload={"order_id": 10421, "note": 'order_id":1042,'}),
        )
        assert await found(store, search="order_id:1042") == [inner, text, number]
        assert await found(store, search="order_id:1042 paid:true price:-9.5") == [inner]
        assert await found(store, search="id:1042") == []
        assert await found(store, search='order_id:"1042"', payload={"note": "x"}) == [text]

    @pytest.mark.core
    async def test_a_search_finds_the_last_error(self, store: Store) -> None:
        claim = await taken(store, max_attempts=5)
        for message in ("Bank closed", 'Bank on "fire"'):
            error = ErrorInfo(name="BankError", message=message, stack="in pay.py")
            await end(store, claim, Outcome.FAILED, error=error)
            [claim] = await take(store, queue=claim.queue)
        await brought_to(store, RunState.DEAD_LETTERED)
        for search, is_there in {
            "bankerror": True,
            "bank suite:job": True,
            r'"on \"fire"': True,
            "closed": False,
            "pay.py": False,
            "stack": False,
        }.items():
            assert await found(store, search=search) == [claim.run_id] * is_there, search

    async def test_a_job_may_be_the_beginning_of_others(self, store: Store) -> None:
        jobs = ("mail", "mail:welcome", "email", "mai_")
        mail, welcome, _, odd = await accepted(store, *(envelope(job=job) for job in jobs))
        assert await found(store, job="mail*") == [welcome, mail]
        assert await found(store, job="mail") == [mail]
        assert await found(store, job="mai_*") == [odd]

    @pytest.mark.core
    async def test_runs_are_counted_by_what_they_have(self, store: Store, foreign: Store) -> None:
        await accepted(foreign, envelope())
        await accepted(store, *(envelope(tenant="acme", tags=("t",)) for _ in range(3)), envelope(queue="slow"))
        await brought_to(store, RunState.DEAD_LETTERED, job="suite:other", queue="slow", tenant="acme")
        counts = await store.runs.counts(EVERYTHING, most=100)
        assert counts == RunCounts(
            states={"queued": 4, "dead_lettered": 1},
            queues={QUEUE: 3, "slow": 2},
            jobs={JOB: 4, "suite:other": 1},
            tenants={"acme": 4},
            is_exact=True,
        )
        assert (await store.runs.counts(RunFilter(tag="t"), most=100)).queues == {QUEUE: 3}
        newest = await store.runs.counts(EVERYTHING, most=2)
        assert (newest.jobs, newest.is_exact) == ({"suite:other": 1, JOB: 1}, False)

    @pytest.mark.core
    async def test_ids_are_found_by_their_end(self, store: Store, foreign: Store) -> None:
        same = "-7abc-8abc-abcdefabcdef"
        ids = [f"01a00000-000{number}{same}" for number in range(3)]
        await accepted(store, *(envelope(id=id) for id in ids[:2]), envelope())
        await accepted(foreign, envelope(id=ids[2]))
        assert await store.runs.find_by_suffix("cdef", most=5, seconds=60) == (ids[1::-1], True)
        assert await store.runs.find_by_suffix(same, most=1, seconds=60) == ([ids[1]], False)
        assert await store.runs.find_by_suffix(f"0{same}", most=5, seconds=60) == ([ids[0]], True)

    async def test_words_that_nobody_has_match_nothing(self, store: Store) -> None:
        await accepted(store, envelope(tags=("t",), tenant="acme"))
        for word in ("\x00", "a\x00b", "\ud800", "'", "\\", "%", "x" * 4_000):
            for criterion in ("job", "queue", "tenant", "tag", "search"):
                assert await found(store, **{criterion: word}) == [], (criterion, word)

    @pytest.mark.parametrize("limit", [1, 3, 10, 11, 100])
    async def test_pages_leave_out_and_double_nothing(self, store: Store, limit: int) -> None:
        new = await accepted(store, *(envelope(payload=n) for n in range(11)))
        seen: list[str] = []
        cursor = None
        for _ in range(20):
            page = await store.runs.list(EVERYTHING, limit=limit, cursor=cursor)
            assert 1 <= len(page) <= limit
            seen += [run.id for run in page]
            cursor = page.cursor
            if cursor is None:
                break
            # What happens meanwhile does not shift the pages.
            await accepted(store, envelope())
            await store.runs.cancel(seen[-1], None, None)
            if len(seen) == limit:
                await store.runs.delete(seen[-1])
        assert seen == new[::-1]

    @pytest.mark.core
    async def test_pages_of_a_filtered_list(self, store: Store) -> None:
        new = await accepted(store, *(envelope(tags=("t",) if n % 3 else ()) for n in range(12)))
        wanted = [id for n, id in enumerate(new) if n % 3][::-1]
        where = RunFilter(tag="t")
        first = await store.runs.list(where, limit=5, cursor=None)
        second = await store.runs.list(where, limit=5, cursor=first.cursor)
        assert [run.id for run in [*first, *second]] == wanted
        assert second.cursor is None

    async def test_a_page_that_just_fits_is_the_last(self, store: Store) -> None:
        await accepted(store, *(envelope() for _ in range(4)))
        assert (await store.runs.list(EVERYTHING, limit=4, cursor=None)).cursor is None
        assert (await store.runs.list(EVERYTHING, limit=3, cursor=None)).cursor is not None

    async def test_a_cursor_that_no_page_gave_out_is_refused(self, store: Store) -> None:
        await accepted(store, envelope())
        for cursor in GARBAGE[:-1]:
            with pytest.raises(InvalidOption):
                await store.runs.list(EVERYTHING, limit=5, cursor=cursor)
        assert list(await store.runs.list(EVERYTHING, limit=5, cursor=GARBAGE[-1])) == []

    async def test_a_cursor_outlives_its_run(self, store: Store) -> None:
        new = await accepted(store, *(envelope() for _ in range(3)))
        page = await store.runs.list(EVERYTHING, limit=2, cursor=None)
        assert page.cursor is not None
        for run in page:
            await store.runs.delete(run.id)
        assert [run.id for run in await store.runs.list(EVERYTHING, limit=2, cursor=page.cursor)] == [new[0]]

    async def test_pages_from_the_oldest_on(self, store: Store) -> None:
        new = await accepted(store, *(envelope(tags=("t",) if n % 3 else ()) for n in range(12)))
        for where, wanted in ((EVERYTHING, new), (RunFilter(tag="t"), [id for n, id in enumerate(new) if n % 3])):
            seen: list[str] = []
            cursor = None
            while len(seen) < 100:
                page = await store.runs.list(where, limit=5, cursor=cursor, oldest_first=True)
                seen += [run.id for run in page]
                cursor = page.cursor
                if cursor is None:
                    break
                await store.runs.cancel(seen[-1], None, None)
            assert seen == wanted

    async def test_every_choice_of_states_is_listed(self, store: Store) -> None:
        new: dict[str, RunState] = {}
        for _ in range(2):
            new |= {(await brought_to(store, state)).id: state for state in RunState}
        for states in (*itertools.combinations(RunState, 1), *itertools.combinations(RunState, 2)):
            where = RunFilter(state=states)
            wanted = sorted(id for id, state in new.items() if state in states)
            for oldest_first in (True, False):
                page = await store.runs.list(where, limit=50, cursor=None, oldest_first=oldest_first)
                assert [run.id for run in page] == (wanted if oldest_first else wanted[::-1])
                assert page.cursor is None
            counts = await store.runs.count_by_state(where)
            assert {state: count for state, count in counts.items() if count} == dict.fromkeys(states, 2)

    async def test_how_many_go_first(self, store: Store, travel: Travel) -> None:
        urgent, early = await accepted(store, envelope(priority=9, queue="q"), envelope(queue="q"))
        await travel(1)
        [late] = await accepted(store, envelope(queue="q"))
        await accepted(store, envelope(priority=9, queue="q", delay=60), envelope(priority=9, queue="other"))
        await accepted(store, envelope(priority=0, queue="q"))
        for id, ahead in ((urgent, 0), (early, 1), (late, 2)):
            assert await store.runs.count_ahead(await store.runs.get(id), 100) == ahead
        assert await store.runs.count_ahead(await store.runs.get(late), 1) == 1
        await take(store, queue="q", limit=1)
        assert await store.runs.count_ahead(await store.runs.get(late), 100) == 1

    async def test_marks_tell_that_something_has_happened(self, store: Store, foreign: Store) -> None:
        await brought_to(foreign, RunState.QUEUED)
        runs = {state: await brought_to(store, state) for state in RunState}
        old = runs[RunState.SUCCEEDED].id
        newest = await accepted(store, *(envelope() for _ in range(3)))
        seen = {mark.run_id: mark for mark in await store.runs.summaries([old, run_id(), "garbage"], 100)}
        assert seen.keys() == {*newest, *(run.id for run in runs.values())}
        assert {seen[run.id].state for run in runs.values()} == set(RunState)
        few = {mark.run_id for mark in await store.runs.summaries([old], 1)}
        assert {old, newest[-1], runs[RunState.RUNNING].id} <= few
        assert len(few) <= 4
        for change in (store.runs.cancel, store.runs.reopen, store.runs.cancel):
            await change(newest[0], None, None)
            [now] = [mark for mark in await store.runs.summaries([], 100) if mark.run_id == newest[0]]
            assert now != seen[newest[0]]
            seen[newest[0]] = now
        running = runs[RunState.RUNNING].id
        await store.runs.cancel(running, None, None)
        [asked] = [mark for mark in await store.runs.summaries([running], 1) if mark.run_id == running]
        assert (asked.is_cancel_requested, seen[running].is_cancel_requested) == (True, False)

    async def test_the_time_of_the_store(self, store: Store, travel: Travel, clock: Clock) -> None:
        assert await store.now() == clock.now()
        await travel(5)
        assert await store.now() == clock.now()

    # attempts and history

    async def test_attempts_are_in_order_and_the_running_one_is_shown(self, store: Store) -> None:
        [new] = await accepted(store, envelope(max_attempts=9, queue="q"))
        assert list(await store.runs.attempts(new)) == []
        outcomes = [Outcome.FAILED, Outcome.LOST, Outcome.SNOOZED, Outcome.TIMED_OUT]
        for outcome in outcomes:
            [claim] = await take(store, queue="q")
            assert [one.outcome for one in await store.runs.attempts(new)][-1] is Outcome.RUNNING
            await end(store, claim, outcome)
        [claim] = await take(store, "worker-2", queue="q")
        attempts = await store.runs.attempts(new)
        assert [one.number for one in attempts] == [1, 2, 3, 4, 5]
        assert [one.outcome for one in attempts] == [*outcomes, Outcome.RUNNING]
        assert attempts[-1].worker == "worker-2"
        assert attempts[-1].started_at == claim.claimed_at
        await store.runs.cancel(new, None, None)
        await end(store, claim, Outcome.CANCELED)
        assert [one.outcome for one in await store.runs.attempts(new)] == [*outcomes, Outcome.CANCELED]

    @pytest.mark.parametrize("pause", [1.0, 0.0], ids=["time passes", "all in one instant"])
    async def test_history_tells_everything_in_order(
        self, store: Store, travel: Travel, clock: Clock, pause: float
    ) -> None:
        begun = clock.now()
        [new] = await accepted(store, envelope(max_attempts=2, queue="q", delay=pause))
        await travel(pause)
        await store.runs.reschedule(new, clock.now(), "ann")
        await travel(pause)
        [claim] = await take(store, queue="q")
        await travel(pause)
        await end(
            store, claim, Outcome.FAILED, error=ErrorInfo(name="ValueError", message="no"), started_after=pause / 2
        )
        await travel(pause)
        [claim] = await take(store, "worker-2", queue="q")
        await travel(pause)
        await store.runs.cancel(new, "user left", "bob")
        await store.runs.cancel(new, "again", "bob")
        await travel(pause)
        await end(store, claim, Outcome.INTERRUPTED)
        await travel(pause)
        await store.runs.reopen(new, "came back", "ann")
        await travel(pause)
        await store.runs.cancel(new, None, None)
        await travel(pause)
        await store.runs.reopen(new, None, "ann")
        await travel(pause)
        [claim] = await take(store, "worker-3", queue="q")
        history = list(await store.runs.history(new))
        steps = [(entry.event, entry.state, entry.attempt) for entry in history]
        S = RunState
        assert steps == [
            ("accepted", S.QUEUED, 0),
            ("rescheduled", S.SCHEDULED, 0),
            ("started", S.RUNNING, 1),
            ("failed", S.RETRYING, 1),
            ("started", S.RUNNING, 2),
            ("cancel_requested", S.RUNNING, 2),
            ("interrupted", S.CANCELED, 2),
            ("reopened", S.QUEUED, 2),
            ("canceled", S.CANCELED, 2),
            ("reopened", S.QUEUED, 2),
            ("started", S.RUNNING, 3),
        ]
        passed = [round((entry.at - begun).total_seconds() / (pause or 1), 6) for entry in history]
        assert passed == ([0, 1, 2.5, 3, 4, 5, 6, 7, 8, 9, 10] if pause else [0] * 11)
        assert [dict(entry.detail) for entry in history if entry.event not in ("accepted", "started")] == [
            {"reason": f"due {later(begun, pause).isoformat()}", "by": "ann"},
            {"worker": OWNER, "error": "ValueError", "message": "no"},
            {"reason": "user left", "by": "bob"},
            {"worker": "worker-2"},
            {"reason": "came back", "by": "ann"},
            {},
            {"by": "ann"},
        ]

    async def test_history_ends_where_the_run_stands(self, store: Store) -> None:
        for state in RunState:
            run = await brought_to(store, state)
            history = await store.runs.history(run.id)
            first = RunState.SCHEDULED if state is RunState.SCHEDULED else RunState.QUEUED
            assert history[0] == HistoryEntry(at=run.inserted_at, event="accepted", state=first, attempt=0)
            assert (history[-1].state, history[-1].attempt) == (run.state, run.attempt)
            assert run.finished_at in (None, history[-1].at)

    @pytest.mark.parametrize("outcome", [Outcome.SUCCEEDED, Outcome.CANCELED])
    async def test_history_knows_that_a_run_was_accepted_for_later(
        self, store: Store, travel: Travel, outcome: Outcome
    ) -> None:
        await accepted(store, envelope(delay=5, queue="q"))
        await travel(5)
        [claim] = await take(store, queue="q")
        run = await end(store, claim, outcome)
        assert (await store.runs.history(run.id))[0].state is RunState.SCHEDULED

    async def test_history_still_knows_of_an_expiry_after_the_reopening(self, store: Store, travel: Travel) -> None:
        run = await brought_to(store, RunState.EXPIRED)
        await travel(1)
        await store.runs.reopen(run.id, None, None)
        assert [entry.event for entry in await store.runs.history(run.id)] == ["accepted", "expired", "reopened"]

    # replays

    async def test_an_envelope_for_a_replay_asks_for_the_same_again(self, store: Store) -> None:
        asked = envelope(
            version=3,
            payload={"text": NASTY},
            constructor_args={"locale": "de"},
            tenant="acme",
            traceparent="00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            tracestate="vendor=1",
            baggage="user=7",
            max_attempts=7,
            retry={"attempts": 7},
            timeout=12.5,
            retention=86400.0,
            parent=run_id(),
            delay=5,
            expires_in=100,
            priority=9,
            idempotency_key="key",
            tags=("a", "b"),
            meta={"page": 2},
            script="app.jobs:send",
        )
        await accepted(store, asked)
        again = await store.runs.envelope(asked.id)
        assert again.id != asked.id
        gone = {"delay": None, "expires_in": None, "idempotency_key": None}
        assert again == asked.model_copy(
            update=gone | {"id": again.id, "replay_of": asked.id, "deduplication_key": "key"}
        )
        await accepted(store, again)
        assert (await store.runs.get(again.id)).replay_of == asked.id

    async def test_every_run_can_be_replayed(self, store: Store) -> None:
        for state in RunState:
            run = await brought_to(store, state, max_attempts=3)
            again = await store.runs.envelope(run.id)
            await accepted(store, again)
            copy = await store.runs.get(again.id)
            assert (copy.state, copy.attempt, copy.failures, copy.errors) == (RunState.QUEUED, 0, 0, ())
            assert (copy.job, copy.queue, copy.payload) == (JOB, run.queue, run.payload)

    async def test_what_runs_is_read_as_running(self, store: Store) -> None:
        claim = await taken(store)
        run = await store.runs.get(claim.run_id)
        assert run.attempted_at == run.claimed_at == claim.claimed_at
        assert run.finished_at is None
