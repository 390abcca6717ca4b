"""Lanes: which limits a run has to wait for.

Due runs of a queue that have the same limits, priority and share wait in one lane, first come, first served. The text
of a lane says all of this, for example `5=acme|crm-api|customer_id=42`: 9 minus the priority, the share, and the keys
of the limits (`|` stands for `SEPARATOR`). So lanes sort by priority. A run that is not due yet, or whose queue has no
limits, has the lane "".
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

from actorjobs._codec import encode
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.limits import MAX_VALUE_LENGTH, By, Limit, Rule, field_names, limit_to_rule
from actorjobs._jobs.options.queue import Queue
from actorjobs._model.run import Envelope
from actorjobs.errors import ActorJobsError, InvalidOption

logger = logging.getLogger("actorjobs.limits")

SEPARATOR: Final = "\x1f"
LONGEST_LANE: Final = 500
"""The column of the store has so many characters."""
MOST_RULES: Final = 100_000
NO_RULE: Final = Rule()
AWAKE: Final = "\x01"
"""Stands at the end of a lane in the place of keys that only limit a rate. There a handler goes on after a sleep, which
is no new start."""
UNKNOWN: Final = "?"
"""The value of all runs for which a function of `by=` fails in a worker. So a limit never ends unnoticed."""
DYNAMIC: Final = ("job", "queue", "tenant")
"""Keys that operators can limit although no job names them, as in `tenant=acme`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Key:
    name: str
    by: By | None
    is_hidden: bool = False
    """Whether nobody may be shown the value."""


@lru_cache(65536)
def parse_limit_keys(partition_key: str) -> tuple[str, ...]:
    """The keys of a lane's limits."""
    return tuple(key for key in partition_key.split(SEPARATOR)[1:] if key != AWAKE)


@lru_cache(65536)
def parse_fairness_key(partition_key: str) -> str:
    """The share of a fair queue that a lane belongs to. "" in other queues."""
    return partition_key.partition(SEPARATOR)[0][2:]


def limit_name(key: str) -> str:
    """The name that all keys of one limit share: `customer_id` for `customer_id=42`."""
    return key.partition("=")[0]


def limit_key(name: str, value: object) -> str:
    """The key that a limit has for this value, as in `tenant=acme`. A long or unusual value becomes a digest."""
    return f"{name}={_text(value)}"


class _Known(NamedTuple):
    """What operators have set, and what was found out since. In one value, because claims may read it in another
    thread."""

    settings: Mapping[str, Rule]
    rules: dict[str, Rule]
    fitting: dict[tuple[str, str, str, str | None], bool]


class Partitions:
    """The limits that this code declares, with the settings of operators."""

    def __init__(self, jobs: Mapping[str, Definition], queues: Mapping[str, Queue]) -> None:
        """`InvalidOption` when two declarations give one key different limits."""
        self._jobs = jobs
        self._queues = queues
        self.declared: dict[str, Rule] = {}
        self._adopted: dict[str, Rule] = {}
        """The limits of newer workers, for keys that this code does not declare."""
        self._counts_by: dict[str, bool] = {}
        """Whether each value of a key has a limit of its own."""
        self._known = _Known({}, {}, {})
        self._is_dynamic = False
        self._failing = set[str]()
        """Functions of `by=` that have failed in this worker."""
        self._of_job = {
            name: self._declare(one.limits, f"job={one.name}", f"job {one.name!r}", one.hidden_fields)
            for name, one in jobs.items()
            if one.limits
        }
        self._of_queue = {
            name: self._declare(one.limits, f"queue={name}", f"queue {name!r}")
            for name, one in queues.items()
            if one.limits
        }
        for name, queue in queues.items():
            self._check_fields(
                name, {*field_names(queue.fair_by), *(one for limit in queue.limits for one in limit.fields)}
            )
        limited = {jobs[name].queue for name in self._of_job}
        self.governed = limited.union(name for name, one in queues.items() if one.limits or one.fair_by is not None)
        self.has_any = bool(self.governed)
        """Whether there are limits or fair shares at all."""

    def _check_fields(self, queue: str, wanted: set[str]) -> None:
        """`InvalidOption` if a queue counts by a field that none of its jobs has."""
        known = [one.payload.fields for one in self._jobs.values() if one.queue == queue]
        names = {"tenant", *(name for fields in known for name in fields or ())}
        if known and None not in known and (unknown := wanted - names):
            raise InvalidOption(
                f"queue {queue!r}: no job has a field {min(unknown)!r}; their payloads have {', '.join(sorted(names))}"
            )

    def _declare(
        self, limits: Iterable[Limit], default: str, owner: str, hidden: frozenset[str] = frozenset()
    ) -> tuple[_Key, ...]:
        keys: dict[str, _Key] = {}
        for limit in limits:
            name, rule = limit.key or default, limit_to_rule(limit)
            counts_by = limit.by is not None
            if self._counts_by.setdefault(name, counts_by) != counts_by or (name in keys and keys[name].by != limit.by):
                raise InvalidOption(
                    f"{owner}: two limits with the key {name!r} count for different things: name one anew"
                )
            known = self.declared.get(name, Rule())
            for field in fields(Rule):
                before, given = getattr(known, field.name), getattr(rule, field.name)
                if None not in (before, given) and before != given:
                    raise InvalidOption(
                        f"{owner}: {name!r} has two different limits of one kind "
                        f"({Rule(**{field.name: before})}; {rule}): "
                        "give both the same, or use key= to tell them apart"
                    )
            self.declared[name] = known.overridden_by(rule)
            keys[name] = _Key(name=name, by=limit.by, is_hidden=bool(limit.fields & hidden))
        # What many runs share comes first: see `next_lanes` of the store.
        return tuple(sorted(keys.values(), key=lambda key: (key.by is not None, key.name)))

    @property
    def settings(self) -> Mapping[str, Rule]:
        """What operators have set, by key or by the name of keys."""
        return self._known.settings

    @settings.setter
    def settings(self, settings: Mapping[str, Rule]) -> None:
        self._known = _Known(settings, {}, {})
        self._is_dynamic = any(limit_name(key) in DYNAMIC for key in settings)
        self.has_any = bool(self.governed or self._is_dynamic)

    def rule(self, key: str) -> Rule | None:
        """The limits of a key, None if it has none."""
        settings, rules, _ = self._known
        rule = rules.get(key)
        if rule is None:
            if len(rules) > MOST_RULES:
                rules.clear()
            name = limit_name(key)
            declared = self.declared.get(key) or self.declared.get(name)
            declared = declared or self._adopted.get(key) or self._adopted.get(name) or NO_RULE
            rule = declared.overridden_by(settings.get(name)).overridden_by(settings.get(key))
            if key == f"{name}=" or rule == NO_RULE:  # without a value there is no limit
                rule = NO_RULE
            rules[key] = rule
        return None if rule is NO_RULE else rule

    def adopt(self, limits: Mapping[str, Mapping[str, Any]]) -> None:
        """Enforce the limits that a newer worker has published, for keys that this code does not declare."""
        adopted = dict(self._adopted)
        for key, rule in limits.items():
            with suppress(InvalidOption):  # corrupt, or from a newer release of the library
                adopted[key] = Rule.from_json(rule)
        if adopted != self._adopted:
            self._adopted = adopted
            self._known = _Known(self.settings, {}, {})

    def layouts(self) -> dict[str, str]:
        """Return a digest of the partition keys of each limited job and queue.

        Two workers with the same digests put a run into the same kind of partition.
        """
        declared = {f"job {name}": keys for name, keys in self._of_job.items()}
        declared |= {f"queue {name}": keys for name, keys in self._of_queue.items()}
        parts = {
            name: [key.name if key.by is None else f"{key.name}=" for key in keys] for name, keys in declared.items()
        }
        for queue in filter(self.is_fair, self._queues):
            parts.setdefault(f"queue {queue}", []).append("=")
        return {name: digest_value(SEPARATOR.join(keys)) for name, keys in parts.items()}

    def governs(self, queue: str) -> bool:
        """Whether all due runs of the queue wait in lanes."""
        return self._is_dynamic or queue in self.governed

    def is_limited(self, job: str) -> bool:
        return job in self._of_job

    def reads_payload(self, job: str, queue: str) -> bool:
        """Whether the lane of such a run depends on its payload."""
        fair_by = self._queues[queue].fair_by if queue in self._queues else None
        return any(by not in (None, "tenant") for by in (fair_by, *(key.by for key in self._keys(job, queue))))

    def weight(self, queue: str, share: str) -> float:
        found = self._queues.get(queue)
        return 1.0 if found is None else found.weights.get(share, 1.0)

    def is_fair(self, queue: str) -> bool:
        found = self._queues.get(queue)
        return found is not None and found.fair_by is not None

    def assign(self, envelope: Envelope) -> Envelope:
        """The envelope with the lane that its run will wait in. `InvalidOption` if a function of `by=` fails."""
        is_due = not (envelope.delay or envelope.run_at or envelope.after)
        partition_key = (
            self.compute_key(envelope) if is_due and envelope.job in self._jobs else ""
        )  # else workers do this
        return (
            envelope
            if partition_key == envelope.partition_key
            else envelope.model_copy(update={"partition_key": partition_key})
        )

    def compute_key(self, run: Envelope, *, strict: bool = True, resumed: bool = False) -> str:
        """The lane of a due run. Only the fields that tell its limits are read. Unless `strict`, all runs for which
        a function of `by=` fails have one key. `resumed`: see `AWAKE`."""
        if not (self.governs(run.queue) or self.is_limited(run.job)):
            return ""
        keys = self._dynamic(run.job, run.queue, run.tenant)
        keys += [self._key(key, run, strict) for key in self._keys(run.job, run.queue)]
        fair_by = self._queues[run.queue].fair_by if run.queue in self._queues else None
        share = "" if fair_by is None else f"={_text(self._value(fair_by, run, strict))}"
        keys = [key for index, key in enumerate(keys) if key not in keys[:index]]
        if resumed:
            keys = [*(key for key in keys if not self._is_only_rate(key)), AWAKE]
        partition_key = SEPARATOR.join([f"{9 - run.priority}{share}", *keys])
        if len(partition_key) > LONGEST_LANE:
            short = (f"{limit_name(key)}={digest_value(key)}" if "=" in key else key for key in keys)
            partition_key = SEPARATOR.join([f"{9 - run.priority}{share}", *short])
        return partition_key

    def _is_only_rate(self, key: str) -> bool:
        name = key if key in self.declared else limit_name(key)  # such as `job=mail:send`
        rule = self.declared.get(name, NO_RULE).overridden_by(self.settings.get(name))
        return rule.rate is not None and rule.concurrency is None and rule.breaker is None and not rule.is_paused

    def is_current(self, partition_key: str, job: str, queue: str, tenant: str | None) -> bool:
        """Whether the lane has the limits that such a run has by now, and a share if the queue is fair."""
        fitting, kind = self._known.fitting, (partition_key, job, queue, tenant)
        if kind not in fitting:
            if len(fitting) > MOST_RULES:
                fitting.clear()
            fitting[kind] = self._fits(*kind)
        return fitting.get(kind, True)

    def _fits(self, partition_key: str, job: str, queue: str, tenant: str | None) -> bool:
        keys = [key.name if key.by is None else f"{key.name}=" for key in self._keys(job, queue)]
        keys += self._dynamic(job, queue, tenant)
        if partition_key.endswith(AWAKE):
            keys = [key for key in keys if not self._is_only_rate(key)]
        has_share = partition_key.partition(SEPARATOR)[0][1:2] == "="
        return has_share == self.is_fair(queue) and {*map(_kind, keys)} == {
            *map(_kind, parse_limit_keys(partition_key))
        }

    def _keys(self, job: str, queue: str) -> tuple[_Key, ...]:
        return self._of_queue.get(queue, ()) + self._of_job.get(job, ())

    def _dynamic(self, job: str, queue: str, tenant: str | None) -> list[str]:
        """The keys that operators have limited for this run, beside those of its job."""
        if not self._is_dynamic:
            return []
        values = {"tenant": tenant, "queue": queue, "job": job}
        keys = {name: limit_key(name, value) for name, value in values.items() if value}
        return [key for name, key in keys.items() if name in self.settings or key in self.settings]

    def _key(self, key: _Key, run: Envelope, strict: bool) -> str:
        if key.by is None:
            return key.name
        text = _text(self._value(key.by, run, strict))
        return f"{key.name}={digest_value(text) if key.is_hidden and text else text}"

    def _value(self, by: By, run: Envelope, strict: bool) -> object:
        if by == "tenant":
            return run.tenant
        if not callable(by):
            if isinstance(by, str):
                payload = run.payload
                return cast("dict[str, Any]", payload).get(by) if isinstance(payload, dict) else None
            values = [self._value(one, run, strict) for one in by]
            return None if None in values else "/".join(map(_text, values))
        name = getattr(by, "__name__", "by")
        try:
            value = by(self._jobs[run.job].decode_payload(encode(run.payload), version=run.version))
            return value if value is None else _text(value)
        except Exception as error:  # the user's code may raise anything, and its message may show the payload
            if not strict:
                if name not in self._failing:
                    self._failing.add(name)
                    logger.warning("limits of %s: %s() raised %s", run.job, name, type(error).__name__)
                return UNKNOWN  # the attempt may say what is wrong with the payload
            if isinstance(error, ActorJobsError):
                raise
            raise InvalidOption(
                f"limits of {run.job}: {name}() raised {type(error).__name__}, or returned no string or number"
            ) from None


def _kind(key: str) -> str:
    """The key without its value."""
    name, has_value, _ = key.partition("=")
    return name + has_value


def _text(value: object) -> str:
    """The value as a part of a lane. Long and unusual ones become a digest."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()
    return text if len(text) <= MAX_VALUE_LENGTH and text.isprintable() and text else digest_value(text)


def digest_value(text: str) -> str:
    """What stands in a key for a value that is long, unusual or secret."""
    return "#" + sha256(text.encode()).hexdigest()[:16]
