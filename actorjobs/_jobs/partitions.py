"""Partition keys, which group waiting runs by the limits that apply to them.

The due runs of a queue that have the same priority, fairness key, and limit keys form a
FIFO partition. The partition key encodes all three. For example,
`5=acme|crm-api|customer_id=42` has these parts (`|` stands for `SEPARATOR`):

- `5` encodes priority 4. It is stored as `9 - priority`, so higher priorities sort
  first.
- `acme` is the fairness key.
- `crm-api` and `customer_id=42` are the limit keys.

The partition key is empty if the run is not yet due or no limits apply to its queue.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, NamedTuple, cast

import orjson

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.chunk import Chunk
from actorjobs._jobs.options.limits import (
    MAX_VALUE_LENGTH,
    By,
    Limit,
    Ordered,
    Rule,
    field_names,
    limit_to_rule,
    override_rule,
    rule_from_json,
)
from actorjobs._jobs.options.queue import Queue
from actorjobs._jobs.versions.payloads import decode_known
from actorjobs._model.run import Envelope
from actorjobs._support.validation import normalize_name
from actorjobs.errors import ActorJobsError, InvalidOption

logger = logging.getLogger("actorjobs.limits")

SEPARATOR: Final = "\x1f"
MAX_PARTITION_KEY_LENGTH: Final = 500
"""The width of the `partition_key` column, in characters."""
MAX_CACHE_SIZE: Final = 100_000
NO_RULE: Final = Rule()
CHUNK: Final = "*"
"""The prefix of the part that is the same for all runs that may share a call.

The part is not a limit key. It consists of digests, so it exposes no payload field.
"""
ORDERED: Final = "\x02"
"""The part of a partition key that follows the key of an `Ordered` limit."""
HOLDS: Final = f"{ORDERED}!"
"""The form of the `ORDERED` part for `on_dead_letter="hold"`."""
PARKED: Final = "~"
"""The prefix that moves the partition of a blocked, ordered run past all priorities."""
UNKNOWN: Final = "?"
"""The fallback value when a `by=` function fails in a worker.

All affected runs share this value, so the failure never silently disables a limit.
"""
DYNAMIC: Final = ("job", "queue", "tenant")
"""The key names that operators can limit without a declaration, as in `tenant=acme`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _KeySpec:
    name: str
    by: By | None
    is_hidden: bool = False
    """Whether the value is secret and must be replaced with a digest."""


@lru_cache(65536)
def parse_limit_keys(partition_key: str) -> tuple[str, ...]:
    """Return the limit keys in a partition key."""
    return tuple(key for key in partition_key.split(SEPARATOR)[1:] if not key.startswith((ORDERED, CHUNK)))


def _parse_chunk_name(partition_key: str) -> str:
    """Return the name of a partition key's `CHUNK` part, or `""` if it has none."""
    _, has_chunk, rest = partition_key.partition(SEPARATOR + CHUNK)
    return has_chunk and CHUNK + limit_name(rest)


def parse_order_key(partition_key: str) -> str | None:
    """Return the `Ordered` key, `""` if its value is `None`, or `None` if there is none."""
    if ORDERED not in partition_key:
        return None
    key = partition_key.partition(SEPARATOR + ORDERED)[0].rpartition(SEPARATOR)[2]
    return "" if key == f"{limit_name(key)}=" else key


def has_order_value(order_key: str) -> bool:
    """Return `False` if the key's value is missing, as it is when a payload cannot be decrypted."""
    return bool(order_key) and not order_key.endswith(f"={UNKNOWN}")


@lru_cache(65536)
def parse_fairness_key(partition_key: str) -> str:
    """Return the fairness key in a partition key, or `""` without fair queueing."""
    return partition_key.partition(SEPARATOR)[0][2:]


def upper_bound(first: str) -> str:
    """Return a bound past the partition keys whose first character is `first`.

    The second character is always a digit, `=`, or `SEPARATOR`. Don't use the highest code
    point, because MySQL cannot list its sessions while a statement contains it.
    """
    return f"{first}~"


def limit_name(key: str) -> str:
    """Return the name of a limit key, such as `customer_id` for `customer_id=42`."""
    return key.partition("=")[0]


def limit_key(name: str, value: object) -> str:
    """Build a limit key such as `tenant=acme`, hashing long or unprintable values."""
    return f"{name}={_format_value(value)}"


class _State(NamedTuple):
    """The operators' overrides and the caches derived from them.

    The object is replaced as a whole, because a claim may read it from another thread.
    """

    settings: Mapping[str, Rule]
    rules: dict[str, Rule]
    current: dict[tuple[str, str, str, str | None], bool]


class Partitions:
    """The limits declared in code, combined with the operators' overrides."""

    def __init__(self, jobs: Mapping[str, Definition], queues: Mapping[str, Queue]) -> None:
        """Collect the limits of the given jobs and queues.

        Raises:
            InvalidOption: Two declarations conflict, or a queue's limit refers to an
                unknown field.
        """
        self._jobs = jobs
        self._queues = queues
        self._weights = {
            (name, _format_value(str(normalize_name(value)) or None)): weight
            for name, queue in queues.items()
            for value, weight in queue.weights.items()
        }
        self.declared: dict[str, Rule] = {}
        self._adopted: dict[str, Rule] = {}
        """The limits published by newer workers, for keys this code does not declare."""
        self._is_per_value: dict[str, bool] = {}
        """Whether each key name has a separate limit per value."""
        self._state = _State({}, {}, {})
        self._is_dynamic = False
        self._failing: set[str] = set()
        """The names of the `by=` functions whose failure this worker has logged."""
        self._job_keys = {
            name: self._declare(job.limits, limit_key("job", job.name), f"job {job.name!r}", job.hidden_fields)
            for name, job in jobs.items()
            if job.limits or job.chunk
        }
        self._chunk_names = {
            name: _name_chunk(limit_key("job", job.name), job.chunk) for name, job in jobs.items() if job.chunk
        }
        self._chunks = {chunk_name: jobs[name].chunk for name, chunk_name in self._chunk_names.items()}
        self._queue_keys = {
            name: self._declare(queue.limits, f"queue={name}", f"queue {name!r}")
            for name, queue in queues.items()
            if queue.limits
        }
        for name, queue in queues.items():
            self._check_fields(
                name, {*field_names(queue.fair_by), *(field for limit in queue.limits for field in limit.fields)}
            )
        limited = {jobs[name].queue for name in self._job_keys}
        self.partitioned_queues = limited.union(
            name for name, queue in queues.items() if queue.limits or queue.fair_by is not None
        )
        self.has_any = bool(self.partitioned_queues)
        """Whether any job or queue has limits or fair queueing."""
        self.job_names = jobs.keys()
        self.ordered_jobs = {
            name: limit.key or limit_key("job", job.name)
            for name, job in jobs.items()
            if (limit := _find_ordered(job.limits))
        }
        """The name of each ordered job's key."""
        self.ordered_queues = {
            name: limit.key or f"queue={name}"
            for name, queue in queues.items()
            if (limit := _find_ordered(queue.limits))
        }
        self.queues_with_order = {*self.ordered_queues, *(jobs[name].queue for name in self.ordered_jobs)}
        self.has_order = bool(self.queues_with_order)
        if self.ordered_jobs:  # A job that has moved to another queue can have runs in its former queue.
            self.queues_with_order.update(queues)
        self._check_orders()

    def _check_orders(self) -> None:
        """Raise `InvalidOption` if an order is ambiguous, or its key would expose a secret."""
        is_hidden = dict.fromkeys(self.ordered_queues.values(), False)
        for job in self._jobs.values():
            name = self.order_name(job.name, job.queue, strict=True)
            limit = name and (_find_ordered(job.limits) or _find_ordered(self._queues[job.queue].limits))
            is_secret = bool(limit and limit.fields & job.hidden_fields)
            if name and is_hidden.setdefault(name, is_secret) != is_secret:
                raise InvalidOption(
                    f"Expected the Ordered key {name!r} to be secret everywhere or nowhere, but job {job.name!r} "
                    "differs. Mark the field as secret in all of the jobs, and declare Ordered on jobs, not on a queue."
                )

    def order_name(self, job: str, queue: str, *, strict: bool = False) -> str | None:
        """Return the name of the `Ordered` key for a job's runs in a queue, if any.

        Raises:
            InvalidOption: `strict` is true, and the queue's order conflicts with the job.
        """
        if strict and job in self.ordered_jobs and queue in self.ordered_queues:
            raise InvalidOption(
                f"Expected at most one Ordered, got one on job {job!r} and one on queue {queue!r}. Remove one of them."
            )
        if strict and job in self._chunk_names and queue in self.ordered_queues:
            raise InvalidOption(
                f"Job {job!r} has chunk=, but queue {queue!r} is Ordered, and a failed run would be overtaken by the "
                "rest of its chunk. Use another queue."
            )
        return self.ordered_jobs.get(job) or self.ordered_queues.get(queue)

    def _holds_key(self, job: str, queue: str) -> bool:
        if job in self.ordered_jobs:
            return _has_hold(self._jobs[job].limits)
        return queue in self.ordered_queues and _has_hold(self._queues[queue].limits)

    def lacks_order_key(self, partition_key: str, job: str, queue: str) -> bool:
        """Return `True` if the job is ordered, but a partition key has no order key of that name."""
        name = self.order_name(job, queue)
        key = parse_order_key(partition_key)
        return name is not None and key not in ("", name) and limit_name(key or "") != name

    def _check_fields(self, queue: str, referenced: set[str]) -> None:
        """Raise `InvalidOption` if none of the queue's jobs has a referenced field."""
        job_fields = [job.payload.fields for job in self._jobs.values() if job.queue == queue]
        names = {"tenant", *(name for fields in job_fields for name in fields or ())}
        if job_fields and None not in job_fields and (unknown := referenced - names):
            raise InvalidOption(
                f"No job in queue {queue!r} has a field {min(unknown)!r}. "
                f"Available fields: {', '.join(sorted(names)) or 'none'}."
            )

    def _declare(
        self, limits: Iterable[Limit], default: str, owner: str, hidden: frozenset[str] = frozenset()
    ) -> tuple[_KeySpec, ...]:
        keys: dict[str, _KeySpec] = {}
        for limit in limits:
            name = limit.key or default
            rule = limit_to_rule(limit)
            is_per_value = limit.by is not None
            if self._is_per_value.setdefault(name, is_per_value) != is_per_value or (
                name in keys and keys[name].by != limit.by
            ):
                raise InvalidOption(
                    f"The limit key {name!r} of {owner} is declared with different by= values. "
                    "Give one of the limits another key=."
                )
            existing = self.declared.get(name, Rule())
            for field in fields(Rule):
                old_value = getattr(existing, field.name)
                new_value = getattr(rule, field.name)
                if None not in (old_value, new_value) and old_value != new_value:
                    raise InvalidOption(
                        f"The limit key {name!r} of {owner} has conflicting limits "
                        f"({Rule(**{field.name: old_value})}; {rule}). "
                        "Use the same values for both, or separate them with key=."
                    )
            self.declared[name] = override_rule(existing, rule)
            keys[name] = _KeySpec(name=name, by=limit.by, is_hidden=bool(limit.fields & hidden))
        # Keys that many runs share come first. The store relies on this order when it scans partitions.
        return tuple(sorted(keys.values(), key=lambda key: (key.by is not None, key.name)))

    @property
    def settings(self) -> Mapping[str, Rule]:
        """The operators' overrides, by limit key or key name."""
        return self._state.settings

    @settings.setter
    def settings(self, settings: Mapping[str, Rule]) -> None:
        self._state = _State(settings, {}, {})
        self._is_dynamic = any(limit_name(key) in DYNAMIC for key in settings)
        self.has_any = bool(self.partitioned_queues or self._is_dynamic)

    def rule(self, key: str) -> Rule | None:
        """Return the effective limits for a key, or `None` if it is unlimited."""
        settings, rules, _ = self._state
        rule = rules.get(key)
        if rule is None:
            if len(rules) > MAX_CACHE_SIZE:
                rules.clear()
            name = limit_name(key)
            declared = self.declared.get(key) or self.declared.get(name)
            declared = declared or self._adopted.get(key) or self._adopted.get(name) or NO_RULE
            rule = override_rule(override_rule(declared, settings.get(name)), settings.get(key))
            if key == f"{name}=" or rule == NO_RULE:  # Runs whose `by=` value is None are unlimited.
                rule = NO_RULE
            rules[key] = rule
        return None if rule is NO_RULE else rule

    def limits_concurrency(self, partition_key: str) -> bool:
        """Return `True` if a partition key includes a `Concurrency` or `Ordered` key."""
        rules = map(self.rule, parse_limit_keys(partition_key))
        return bool(partition_key) and any(rule is not None and rule.concurrency is not None for rule in rules)

    def adopt(self, limits: Mapping[str, Mapping[str, Any]]) -> None:
        """Enforce a newer worker's limits for keys that this code does not declare."""
        adopted = dict(self._adopted)
        for key, rule in limits.items():
            with suppress(InvalidOption):  # The rule is corrupt or comes from a newer library version.
                adopted[key] = rule_from_json(rule)
        if adopted != self._adopted:
            self._adopted = adopted
            self._state = _State(self.settings, {}, {})

    def layouts(self) -> dict[str, str]:
        """Return a digest of the partition key format of each limited job and queue.

        Workers with the same digests build their partition keys from the same parts.
        """
        declared = {f"job {name}": keys for name, keys in self._job_keys.items()}
        declared |= {f"queue {name}": keys for name, keys in self._queue_keys.items()}
        parts = {
            name: [key.name if key.by is None else f"{key.name}=" for key in keys] for name, keys in declared.items()
        }
        for job, chunk_name in self._chunk_names.items():
            parts[f"job {job}"].append(chunk_name)
        for queue in filter(self.is_fair, self._queues):
            parts.setdefault(f"queue {queue}", []).append("=")
        for job, name in self.ordered_jobs.items():
            parts[f"job {job}"] += [name, HOLDS if _has_hold(self._jobs[job].limits) else ORDERED]
        for queue, name in self.ordered_queues.items():
            parts[f"queue {queue}"] += [name, HOLDS if _has_hold(self._queues[queue].limits) else ORDERED]
        return {name: digest_value(SEPARATOR.join(keys)) for name, keys in parts.items()}

    def is_partitioned(self, queue: str) -> bool:
        """Return `True` if all due runs of the queue are partitioned."""
        return self._is_dynamic or queue in self.partitioned_queues

    def is_limited(self, job: str) -> bool:
        return job in self._job_keys

    def get_chunk(self, partition_key: str) -> Chunk | None:
        """Return the settings by which a partition's runs share calls, if they do."""
        # A client without the job's definition can put its runs in an ordered queue, where they go alone.
        return (
            self._chunks.get(_parse_chunk_name(partition_key))
            if self._chunks and ORDERED not in partition_key
            else None
        )

    def reads_payload(self, job: str, queue: str) -> bool:
        """Return `True` if the partition key depends on the run's payload."""
        return any(by not in (None, "tenant") for by in self._list_selectors(job, queue))

    def key_fields(self, job: str, queue: str) -> set[str]:
        """Return the payload fields that any `by=` of a job or its queue names."""
        names = {name for by in self._list_selectors(job, queue) for name in field_names(by)} - {"tenant"}
        if unique := self._jobs[job].declared.get("unique"):
            names.update(unique.by or ())
        return names

    def _list_selectors(self, job: str, queue: str) -> tuple[By | None, ...]:
        fair_by = self._queues[queue].fair_by if queue in self._queues else None
        chunk = self._jobs[job].chunk if job in self._chunk_names else None
        return (fair_by, chunk.by if chunk else None, *(key.by for key in self._declared_keys(job, queue)))

    def weight(self, queue: str, fairness_key: str) -> float:
        return self._weights.get((queue, fairness_key), 1.0)

    def is_fair(self, queue: str) -> bool:
        config = self._queues.get(queue)
        return config is not None and config.fair_by is not None

    def assign(self, envelope: Envelope) -> Envelope:
        """Return the envelope with its partition key set.

        Raises:
            InvalidOption: A `by=` function failed.
        """
        is_due = not (envelope.delay or envelope.run_at or envelope.after)
        # Workers assign the partition later if the run is not yet due or its keys are not known here.
        partition_key = self.compute_key(envelope) if is_due and envelope.job in self._jobs else ""
        if partition_key and envelope.version > self._jobs[envelope.job].version:
            partition_key = ""
        if partition_key == envelope.partition_key:
            return envelope
        return envelope.model_copy(update={"partition_key": partition_key})

    def compute_key(self, run: Envelope, *, strict: bool = True) -> str:
        """Compute the partition key of a due run.

        Only the envelope fields that affect limits are read. If a `by=` function fails,
        this method raises when `strict` is true and uses `UNKNOWN` otherwise.

        Returns:
            The partition key.
        """
        if not (self.is_partitioned(run.queue) or self.is_limited(run.job)):
            return ""
        keys = self._dynamic_keys(run.job, run.queue, run.tenant)
        order_name = self.has_order and self.order_name(run.job, run.queue, strict=strict)
        order_key = None
        for spec in self._declared_keys(run.job, run.queue):
            keys.append(self._format_key(spec, run, strict, ordered=spec.name == order_name))
            if spec.name == order_name:
                order_key = keys[-1]
        fair_by = self._queues[run.queue].fair_by if run.queue in self._queues else None
        fairness = "" if fair_by is None else f"={_format_value(self._resolve_value(fair_by, run, strict))}"
        keys = [key for index, key in enumerate(keys) if key not in keys[:index]]
        if run.job in self._chunk_names:
            keys.append(self._format_chunk_key(run, strict))
        if order_key is not None:
            keys.insert(keys.index(order_key) + 1, HOLDS if self._holds_key(run.job, run.queue) else ORDERED)
        partition_key = SEPARATOR.join([f"{9 - run.priority}{fairness}", *keys])
        if len(partition_key) > MAX_PARTITION_KEY_LENGTH - len(PARKED):
            short = (
                f"{limit_name(key)}={digest_value(key)}" if "=" in key and key != order_key else key for key in keys
            )
            partition_key = SEPARATOR.join([f"{9 - run.priority}{fairness}", *short])
        return partition_key

    def is_current(self, partition_key: str, job: str, queue: str, tenant: str | None) -> bool:
        """Return `True` if a partition key matches the current limits and fairness."""
        current = self._state.current
        cache_key = (partition_key, job, queue, tenant)
        if cache_key not in current:
            if len(current) > MAX_CACHE_SIZE:
                current.clear()
            current[cache_key] = self._matches_limits(*cache_key)
        return current.get(cache_key, True)

    def _matches_limits(self, partition_key: str, job: str, queue: str, tenant: str | None) -> bool:
        keys = [key.name if key.by is None else f"{key.name}=" for key in self._declared_keys(job, queue)]
        keys += self._dynamic_keys(job, queue, tenant)
        has_fairness_key = partition_key.partition(SEPARATOR)[0][1:2] == "="
        if has_fairness_key != self.is_fair(queue):
            return False
        if _parse_chunk_name(partition_key) != self._chunk_names.get(job, ""):
            return False
        if (ORDERED in partition_key) != (self.order_name(job, queue) is not None):
            return False
        if (HOLDS in partition_key) != self._holds_key(job, queue):
            return False
        return set(map(_strip_value, keys)) == set(map(_strip_value, parse_limit_keys(partition_key)))

    def _declared_keys(self, job: str, queue: str) -> tuple[_KeySpec, ...]:
        return self._queue_keys.get(queue, ()) + self._job_keys.get(job, ())

    def _dynamic_keys(self, job: str, queue: str, tenant: str | None) -> list[str]:
        """Return the run's tenant, queue, and job keys that an operator has limited."""
        if not self._is_dynamic:
            return []
        values = {"tenant": tenant, "queue": queue, "job": job}
        keys = {name: limit_key(name, value) for name, value in values.items() if value}
        return [key for name, key in keys.items() if name in self.settings or key in self.settings]

    def _format_key(self, key: _KeySpec, run: Envelope, strict: bool, *, ordered: bool) -> str:
        if key.by is None:
            return key.name
        value = self._resolve_value(key.by, run, strict)
        if value is None and ordered:  # A missing tenant must not disable the order.
            parts = [_format_value(self._resolve_value(name, run, strict)) for name in field_names(key.by)]
            value = "/".join(parts) if any(parts) else None
        text = _format_value(value)
        return f"{key.name}={digest_value(text) if key.is_hidden and text else text}"

    def _format_chunk_key(self, run: Envelope, strict: bool) -> str:
        name = self._chunk_names[run.job]
        chunk = self._chunks[name]
        if chunk is None or chunk.by is None:
            return f"{name}="
        # Unlike a limit, a chunk treats `None` as a value, so resolve each field separately.
        selectors: Iterable[By] = field_names(chunk.by) or [chunk.by]
        values = [self._resolve_value(by, run, strict) for by in selectors]
        if callable(chunk.by) and values == [UNKNOWN]:
            values = [run.id]
        return f"{name}={digest_value(orjson.dumps([run.tenant, values], option=orjson.OPT_SORT_KEYS).decode())}"

    def _resolve_value(self, by: By, run: Envelope, strict: bool) -> object:
        if by == "tenant":
            return run.tenant
        if not callable(by):
            if isinstance(by, str):
                payload = run.payload
                return cast("dict[str, Any]", payload).get(by) if isinstance(payload, dict) else None
            values = [self._resolve_value(name, run, strict) for name in by]
            return None if None in values else "/".join(map(_format_value, values))
        name = getattr(by, "__name__", "by")
        has_returned = False
        try:
            value = by(decode_known(self._jobs[run.job], run.payload, run.version))
            has_returned = True
            return value if value is None else _format_value(value)
        except Exception as error:  # User code can raise anything, and its message could expose the payload.
            reason = "did not return a string or a number" if has_returned else f"raised {type(error).__name__}"
            if not strict:
                if name not in self._failing:
                    self._failing.add(name)
                    logger.warning("Could not compute a limit key for %s: %s() %s", run.job, name, reason)
                return UNKNOWN  # Let the attempt report any error in the payload.
            if isinstance(error, ActorJobsError):
                raise
            raise InvalidOption(f"Could not compute a limit key for {run.job}: {name}() {reason}.") from None


def _name_chunk(job_key: str, chunk: Chunk) -> str:
    """Return a name that changes with `by=`, so that a deploy regroups the waiting runs."""
    job = job_key.removeprefix("job=")
    return CHUNK + digest_value(f"{job} {getattr(chunk.by, '__name__', 'by') if callable(chunk.by) else chunk.by!r}")


def _find_ordered(limits: Iterable[Limit]) -> Ordered | None:
    return next((limit for limit in limits if isinstance(limit, Ordered)), None)


def _has_hold(limits: Iterable[Limit]) -> bool:
    return any(isinstance(limit, Ordered) and limit.on_dead_letter == "hold" for limit in limits)


def _strip_value(key: str) -> str:
    """Return a limit key without its value, keeping the `=` if there is one."""
    name, has_value, _ = key.partition("=")
    return name + has_value


def _format_value(value: object) -> str:
    """Format a value for a partition key, hashing it if it is long or unprintable."""
    if value is None:
        return ""
    text = (
        normalize_name(value) if isinstance(value, str) else orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()
    )
    return text if len(text) <= MAX_VALUE_LENGTH and text.isprintable() and text else digest_value(text)


def digest_value(text: str) -> str:
    """Return the digest that replaces a long, unprintable, or secret value in a key."""
    return "#" + sha256(text.encode()).hexdigest()[:16]
