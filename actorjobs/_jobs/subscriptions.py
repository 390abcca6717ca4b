"""Find the job that receives an event from a publisher other than a `Producer`.

An item of `routing_keys` is a topic pattern if one of its words is `*` or `#`. Any other
item is an exact key. `docs/reference/wire-format.md` specifies the precedence.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.limits import Ordered
from actorjobs._jobs.options.queue import Queue
from actorjobs.errors import DuplicateJob, InvalidOption


class Subscriptions:
    """The names, exact keys, and patterns by which the jobs of each queue receive events."""

    def __init__(self, jobs: Mapping[str, Definition], queues: Mapping[str, Queue]) -> None:
        """Collect the subscriptions of the jobs. `queues` may omit undeclared queues.

        Raises:
            DuplicateJob: The subscriptions of two jobs on one queue conflict.
            InvalidOption: A job has `routing_keys`, and the job or its queue is `Ordered`.
        """
        self._job_names = jobs.keys()
        self._exact = {(job.queue, job.name): job.name for job in jobs.values()}
        """The name of the subscriber, by queue and by job name or exact key."""
        self._patterns = defaultdict[str, dict[str, str]](dict)
        """The name of the subscriber, by queue and then by pattern."""
        for job in jobs.values():
            if job.routing_keys:
                _check_unordered(job, queues.get(job.queue))
            for key in job.routing_keys:
                if is_pattern(key):
                    self._add_pattern(job, key)
                else:
                    self._add_exact_key(job, key)

    def _add_exact_key(self, job: Definition, key: str) -> None:
        other = self._exact.setdefault((job.queue, key), job.name)
        if other != job.name:
            raise _build_conflict(job, other, key)

    def _add_pattern(self, job: Definition, pattern: str) -> None:
        patterns = self._patterns[job.queue]
        for other_pattern, other in patterns.items():
            if other == job.name:
                continue
            if other_pattern in (pattern, "#"):
                raise _build_conflict(job, other, pattern)
            if pattern == "#":
                raise _build_conflict(job, other, other_pattern)
        patterns[pattern] = job.name

    def find_job(self, queue: str, message_type: str | None, routing_key: str | None) -> str | None:
        """Return the name of the registered job for a message that arrives on a queue.

        `routing_key` is `None` unless the message came through a bound exchange.

        Raises:
            InvalidOption: The routing key matches the patterns of several jobs.
        """
        names = [name for name in (message_type, routing_key) if name]
        for name in names:
            if (queue, name) in self._exact:
                return self._exact[queue, name]
        if routing_key is not None and (job := self._find_by_pattern(queue, routing_key)):
            return job
        return next((name for name in names if name in self._job_names), None)

    def _find_by_pattern(self, queue: str, routing_key: str) -> str | None:
        patterns = self._patterns.get(queue, {})
        jobs = {job for pattern, job in patterns.items() if matches_topic(pattern, routing_key)}
        if len(jobs) > 1:
            raise InvalidOption(
                f"Expected the routing key to match the patterns of one job on queue {queue!r}, got {sorted(jobs)}. "
                "Narrow the patterns, add the exact key to one job's routing_keys, or move a job to another queue."
            )
        return next(iter(jobs), None)

    def find_queue(self, name: str) -> str | None:
        """Return a queue on which a job has this name, or lists it as an exact key."""
        return min((queue for queue, key in self._exact if key == name), default=None)


def is_pattern(key: str) -> bool:
    """Return `True` if an item of `routing_keys` is a topic pattern."""
    return any(word in ("*", "#") for word in key.split("."))


def matches_topic(pattern: str, routing_key: str) -> bool:
    """Return `True` if a topic exchange would route the key to a binding with the pattern.

    `*` matches one word, which may be empty, and `#` matches any number of words. An
    empty routing key has no words.
    """
    words = routing_key.split(".") if routing_key else []
    # Track every prefix of the key that matches so far, because backtracking takes exponential time.
    lengths = {0}
    for part in pattern.split("."):
        if part == "#":
            lengths = set(range(min(lengths), len(words) + 1))
        else:
            lengths = {length + 1 for length in lengths if length < len(words) and part in ("*", words[length])}
        if not lengths:
            return False
    return len(words) in lengths


def _build_conflict(job: Definition, other: str, key: str) -> DuplicateJob:
    return DuplicateJob(
        f"Jobs {other!r} and {job.name!r} both subscribe to {key!r} on queue {job.queue!r}, "
        "which receives each message only once. Move one of them to another queue."
    )


def _check_unordered(job: Definition, queue: Queue | None) -> None:
    declarations = {"the job": job.limits, f"its queue {job.queue!r}": queue.limits if queue else ()}
    for owner, limits in declarations.items():
        if any(isinstance(limit, Ordered) for limit in limits):
            raise InvalidOption(
                f"Job {job.name!r} cannot combine routing_keys with Ordered on {owner}, because several workers would "
                "record its events or Celery tasks out of order. Either remove Ordered and compare a version in the "
                "handler, as in `if payload.version <= stored_version: return`, or move routing_keys to a subscriber "
                "that only dispatches the ordered job. Give that subscriber its own queue, as in "
                "queues={'events': Queue(1)}, and serve the queue with one worker."
            )
