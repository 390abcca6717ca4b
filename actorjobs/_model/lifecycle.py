"""The life of a run: eight states, a table of transitions, and a pure function that decides what happens after an
attempt.

A run starts only from a waiting state. A finished run stays finished unless an operator retries it, and a succeeded run
cannot be retried. What is not in `TABLE` is not allowed. `docs/lifecycle.md` is generated from this file.
"""

from __future__ import annotations

from actorjobs._model.run import ErrorInfo, Outcome, RunState, Transition
from actorjobs._support.frozen import frozen
from actorjobs.errors import RunStateConflict

S, T = RunState, Transition

TABLE: dict[tuple[RunState, Transition], RunState] = {
    (S.SCHEDULED, T.CLAIM): S.RUNNING,
    (S.QUEUED, T.CLAIM): S.RUNNING,
    (S.RETRYING, T.CLAIM): S.RUNNING,
    (S.RUNNING, T.SUCCEED): S.SUCCEEDED,
    (S.RUNNING, T.RETRY): S.RETRYING,
    (S.RUNNING, T.SNOOZE): S.SCHEDULED,
    (S.RUNNING, T.RELEASE): S.QUEUED,
    (S.RUNNING, T.RESCUE): S.RETRYING,
    (S.RUNNING, T.DEAD_LETTER): S.DEAD_LETTERED,
    (S.RUNNING, T.CANCEL): S.CANCELED,
    (S.SCHEDULED, T.CANCEL): S.CANCELED,
    (S.QUEUED, T.CANCEL): S.CANCELED,
    (S.RETRYING, T.CANCEL): S.CANCELED,
    (S.SCHEDULED, T.EXPIRE): S.EXPIRED,
    (S.QUEUED, T.EXPIRE): S.EXPIRED,
    (S.SCHEDULED, T.RESCHEDULE): S.SCHEDULED,
    (S.QUEUED, T.RESCHEDULE): S.SCHEDULED,
    (S.RETRYING, T.RESCHEDULE): S.RETRYING,
    (S.SCHEDULED, T.REPLACE): S.SCHEDULED,
    (S.QUEUED, T.REPLACE): S.SCHEDULED,
    (S.RETRYING, T.REPLACE): S.SCHEDULED,
    (S.DEAD_LETTERED, T.REOPEN): S.QUEUED,
    (S.CANCELED, T.REOPEN): S.QUEUED,
    (S.EXPIRED, T.REOPEN): S.QUEUED,
}

WAITING = frozenset({S.SCHEDULED, S.QUEUED, S.RETRYING})
TERMINAL = frozenset({S.SUCCEEDED, S.DEAD_LETTERED, S.CANCELED, S.EXPIRED})
REOPENABLE = frozenset(state for state, transition in TABLE if transition is T.REOPEN)

POISON_CANDIDATE_THRESHOLD = 2
POISON_THRESHOLD = 5
RESCUE_BACKOFF_SECONDS = 2.0

RESULT_REJECTED = "result rejected"
"""The reason of a run that succeeded with a result that cannot be stored."""


_OTHER_ENDS = {
    Outcome.SUCCEEDED: T.SUCCEED,
    Outcome.CANCELED: T.CANCEL,
    Outcome.SNOOZED: T.SNOOZE,
    Outcome.SUSPENDED: T.SNOOZE,
    Outcome.INTERRUPTED: T.RELEASE,
}
"""What follows when an attempt neither failed nor was lost."""


def advance(state: RunState, transition: Transition) -> RunState:
    """The state after `transition`. `RunStateConflict` if the table does not allow it."""
    try:
        return TABLE[state, transition]
    except KeyError:
        allowed = " or ".join(sorted(s for s, t in TABLE if t is transition))
        hint = ". To start it earlier, reschedule it" if transition is T.REOPEN and state in WAITING else ""
        raise RunStateConflict(f"the run is {state}; this is only possible when it is {allowed}{hint}") from None


@frozen
class AttemptCounters:
    """The counters of a run that decide what happens after an attempt."""

    failures: int = 0
    max_attempts: int = 1
    lost_attempts: int = 0


@frozen
class AttemptResult:
    """How an attempt ended, with the error, or what the handler returned as JSON text.

    `delay` is the number of seconds before a retry. `permanent` excludes a retry. `counts` is False for a lost run if
    another run of the same worker caused the loss. `awaits` names the messages that a sleeping run waits for.
    """

    outcome: Outcome
    delay: float = 0.0
    permanent: bool = False
    counts: bool = True
    error: ErrorInfo | None = None
    value: str | None = None
    awaits: tuple[str, ...] = ()


@frozen
class Decision:
    """What happens to the run: the transition, the new state and the new counters.

    `delay` is seconds from the commit, by the database's clock.
    """

    transition: Transition
    state: RunState
    delay: float
    failures: int
    lost_attempts: int
    reason: str | None = None


def decide(counters: AttemptCounters, result: AttemptResult) -> Decision:
    """Decide what happens to a running run after its attempt. Pure.

    Only failures and time-outs use up attempts. A loss (the worker died) is counted separately: the first has no
    consequence, later ones delay the run, and after `POISON_THRESHOLD` in a row the run is assumed to kill its
    workers.
    """
    match result.outcome:
        case Outcome.LOST:
            return _rescue(counters, counts=result.counts)
        case Outcome.FAILED | Outcome.TIMED_OUT:
            return _fail(counters, result)
        case Outcome.RUNNING:
            raise RunStateConflict("an attempt that is still running has no outcome to decide on")
        case _:
            transition = _OTHER_ENDS[result.outcome]
    return Decision(
        transition=transition,
        state=TABLE[S.RUNNING, transition],
        delay=result.delay if transition is T.SNOOZE else 0.0,
        failures=counters.failures,
        lost_attempts=0,
        reason=RESULT_REJECTED if transition is T.SUCCEED and result.error is not None else None,
    )


def _fail(counters: AttemptCounters, result: AttemptResult) -> Decision:
    failures = counters.failures + 1
    exhausted = failures >= counters.max_attempts
    ends = result.permanent or exhausted
    transition = T.DEAD_LETTER if ends else T.RETRY
    return Decision(
        transition=transition,
        state=TABLE[S.RUNNING, transition],
        delay=0.0 if ends else result.delay,
        failures=failures,
        lost_attempts=0,
        reason=None if not ends else "permanent" if result.permanent else "exhausted",
    )


def _rescue(counters: AttemptCounters, *, counts: bool) -> Decision:
    lost_attempts = counters.lost_attempts + counts
    poison = counts and lost_attempts >= POISON_THRESHOLD
    transition = T.DEAD_LETTER if poison else T.RESCUE
    backoff = RESCUE_BACKOFF_SECONDS * 2 ** (lost_attempts - 2) if counts and lost_attempts > 1 and not poison else 0.0
    return Decision(
        transition=transition,
        state=TABLE[S.RUNNING, transition],
        delay=backoff,
        failures=counters.failures,
        lost_attempts=lost_attempts,
        reason="poison" if poison else None,
    )
