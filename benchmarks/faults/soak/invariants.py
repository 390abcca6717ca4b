"""The invariants of the soak test, as pure functions of the evidence."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from benchmarks.faults.soak.evidence import Effect, Event, EventName, Item

BATCH_SIZE = 4
LIMIT = 2
SYNC_KINDS = ("sync", "sync-limited", "sync-ordered")
"""The jobs with `def` handlers, which have no transactional effects."""


class Outage(NamedTuple):
    """A period during which a worker process was frozen or partitioned."""

    pid: int
    start: float
    end: float


@dataclass(frozen=True)
class History:
    """The evidence of a soak test after the drain.

    Attributes:
        events: The events of the client and the handlers.
        effects: The transactional effects, in the order of their insertion.
        states: The final state of every run in the store, by ID.
        freezes: The periods during which workers were frozen.
        partitions: The periods during which workers were partitioned.
    """

    events: Sequence[Event]
    effects: Sequence[Effect]
    states: Mapping[str, str]
    freezes: Sequence[Outage] = ()
    partitions: Sequence[Outage] = ()

    def named(self, name: EventName) -> list[Event]:
        return [event for event in self.events if event.name == name]

    @cached_property
    def attempts(self) -> dict[tuple[str, int], list[Event]]:
        """The handlers' events by run and attempt, in chronological order."""
        attempts = defaultdict(list)
        for event in sorted(self.events, key=lambda event: event.at):
            if event.attempt:
                attempts[event.run, event.attempt].append(event)
        return dict(attempts)

    @cached_property
    def sync_successes(self) -> list[Effect]:
        """The successful attempts of `def` handlers as effects, in chronological order."""
        last_events = {run: events[-1] for (run, _), events in sorted(self.attempts.items())}
        return [
            Effect(event.item, event.run, event.attempt)
            for event in sorted(last_events.values(), key=lambda event: event.at)
            if event.item.kind in SYNC_KINDS and self.states.get(event.run) == "succeeded"
        ]

    def by_key(self, *kinds: str) -> Iterable[list[Effect]]:
        groups = defaultdict(list)
        for effect in (*self.effects, *self.sync_successes):
            if effect.item.kind in kinds:
                groups[effect.item.kind, effect.item.key].append(effect)
        return groups.values()

    def span(self, effect: Effect) -> tuple[float, float]:
        """Return a period during which the attempt that committed `effect` owned its run."""
        events = self.attempts[effect.run, effect.attempt]
        return events[0].at, events[-1].at


def expected_effects(item: Item) -> list[Item]:
    """Return the effects of a dispatch. Those of a batch or durable run are in order."""
    match item.kind:
        case kind if kind in ("plain", "unique", *SYNC_KINDS):
            return []
        case "batch":
            return [*(Item("member", key, item.number) for key in range(BATCH_SIZE)), Item("callback", 0, item.number)]
        case "durable":
            return [Item(kind, 0, item.number) for kind in ("reserve", "child", "ship")]
        case _:
            return [item]


def find_lost(history: History) -> Iterator[str]:
    """Find acknowledged runs that are missing from the store or left no evidence."""
    items = {effect.item for effect in history.effects}
    committed = {effect.run for effect in history.effects}
    ended = {event.run for event in history.named("ended")}
    for event in history.named("acknowledged"):
        if event.run not in history.states:
            yield f"Run {event.run} ({event.item}) was acknowledged, but is not in the store."
        if event.run not in (committed if event.item.kind == "unique" else ended):
            yield f"Run {event.run} ({event.item}) was acknowledged, but its handler never finished."
        yield from (f"{item} never took effect." for item in expected_effects(event.item) if item not in items)


def find_stuck(history: History) -> Iterator[str]:
    """Find runs that did not finish, including those that the client did not dispatch."""
    finished = ("succeeded", "dead_lettered")
    return (f"Run {run} is {state}." for run, state in history.states.items() if state not in finished)


def find_dead_letters(history: History) -> Iterator[str]:
    """Find dead letters. Every run of the soak test is healthy."""
    return (f"Run {run} was dead-lettered." for run, state in history.states.items() if state == "dead_lettered")


def find_repeated(history: History) -> Iterator[str]:
    """Find effects that were committed twice, and attempts that two processes performed."""
    # A unique dispatch has no idempotency key, so its retry may create a second run after the first has finished.
    counts = Counter(effect.run if effect.item.kind == "unique" else effect.item for effect in history.effects)
    yield from (f"{subject} took effect {count} times." for subject, count in counts.items() if count > 1)
    starts = Counter((event.run, event.attempt, event.item) for event in history.named("started"))
    for (run, attempt, item), count in starts.items():
        # The steps of a durable run are retried within an attempt.
        is_step = item.kind in ("reserve", "ship")
        if len({event.pid for event in history.attempts[run, attempt]}) > 1 or (count > 1 and not is_step):
            yield f"Attempt {attempt} of run {run} was performed more than once."


def find_reordered(history: History) -> Iterator[str]:
    """Find ordered effects that were overtaken."""
    for group in history.by_key("ordered", "sync-ordered"):
        for earlier, later in pairwise(group):
            if earlier.item.number > later.item.number:
                yield f"{earlier.item} took effect before {later.item}."


def find_duplicates(history: History) -> Iterator[str]:
    """Find unique runs that existed while an earlier run with their key was unfinished."""
    first_seen = {event.run: event.at for event in sorted(history.events, key=lambda event: -event.at)}
    for group in history.by_key("unique"):
        for earlier, later in pairwise(group):
            if first_seen[later.run] < history.span(earlier)[1]:
                yield f"The unique runs {earlier.run} and {later.run} were unfinished at the same time."


def find_exceeded_limits(history: History) -> Iterator[str]:
    """Find moments at which too many of the attempts that later committed were running."""
    for kind, limit in (("limited", LIMIT), ("sync-limited", LIMIT), ("ordered", 1), ("sync-ordered", 1)):
        for group in history.by_key(kind):
            running: list[float] = []
            for (start, end), effect in sorted((history.span(effect), effect) for effect in group):
                running = [*(other for other in running if other > start), end]
                if len(running) > limit:
                    yield f"{effect.item} was one of {len(running)} concurrent runs, but the limit is {limit}."


def find_premature(history: History) -> Iterator[str]:
    """Find callbacks that preceded a run of their batch, and steps in the wrong order."""
    positions = {effect.item: position for position, effect in enumerate(history.effects)}
    successors = {"member": "callback", "reserve": "ship"}
    for item, position in positions.items():
        if item.kind in successors:
            successor = Item(successors[item.kind], 0, item.number)
            if positions.get(successor, position) < position:
                yield f"{successor} took effect before {item}."


INVARIANTS: dict[str, Callable[[History], Iterator[str]]] = {
    "lost": find_lost,
    "stuck": find_stuck,
    "dead-lettered": find_dead_letters,
    "repeated": find_repeated,
    "out of order": find_reordered,
    "not unique": find_duplicates,
    "over the limit": find_exceeded_limits,
    "premature": find_premature,
}


def find_violations(history: History) -> dict[str, list[str]]:
    """Return the violations of each invariant."""
    return {name: list(find(history)) for name, find in INVARIANTS.items()}


def find_overlaps(history: History) -> Iterator[str]:
    """Find attempts that continued after a later attempt had started.

    A frozen worker cannot cancel its handlers, and a partitioned worker cannot stop its
    threads, so those attempts are exempt. A worker that is starved of CPU time looks
    frozen, which is why an overlap is reported but is not a violation.
    """
    for (key, events), (next_key, next_events) in pairwise(sorted(history.attempts.items())):
        first = events[0]
        last = events[-1]
        if key[0] != next_key[0] or last.at <= next_events[0].at:
            continue
        outages = [*history.freezes, *(history.partitions if first.item.kind in SYNC_KINDS else ())]
        if not any(pid == last.pid and start < last.at and first.at < end for pid, start, end in outages):
            yield f"Attempt {key[1]} of run {key[0]} overlapped the next by {last.at - next_events[0].at:.2f} s."


def count_interrupted(history: History) -> int:
    """Count the handlers that started, but were killed or canceled before their end."""
    return sum(events[-1].name != "ended" for events in history.attempts.values())
