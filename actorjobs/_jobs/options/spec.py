"""The options of jobs and dispatches.

Each option is one key of a TypedDict: its type, for editors and type checkers, and the function that checks its value.
An option that is None counts as left out: then the value of the job applies, or that of `JobDefaults`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from inspect import isfunction
from typing import Annotated, Any, Final, Literal, Protocol, TypeAlias, TypedDict, cast, get_type_hints

from actorjobs import _codec as codec
from actorjobs._jobs.options.isolation import Isolation, check_isolation
from actorjobs._jobs.options.limits import Limit, check_limits
from actorjobs._jobs.options.unique import Unique, check_unique
from actorjobs._model.retry import MOST_ATTEMPTS, Retry
from actorjobs._model.run import After, is_run_id
from actorjobs._model.tracestate import Relation
from actorjobs._model.transaction import Transaction
from actorjobs._support.clock import Duration, seconds
from actorjobs._support.text import did_you_mean
from actorjobs._support.validation import check_choice, check_integer
from actorjobs.errors import InvalidOption, describe

DEFAULT_QUEUE: Final = "default"
DEFAULT_PRIORITY: Final = 4

_JOB_NAME = re.compile(r"[a-z0-9][a-z0-9._:-]{0,127}")
_QUEUE_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,99}")
_UNPRINTABLE = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
_TEN_YEARS: Final = 10 * 365 * 86400.0
_YEARS: Final = range(1970, 9999)
_MOST_TAGS: Final = 20
_MOST_AFTER: Final = 1000

FailedKey: TypeAlias = Literal["new", "return"]
OnLeaseLoss: TypeAlias = Literal["cancel", "continue"]


class HasId(Protocol):
    """A `RunHandle` or a `Batch`."""

    @property
    def id(self) -> str: ...


Upcast: TypeAlias = Callable[[Any, int], Any]
"""`upcast(payload, version)` converts the JSON value of a payload from an older version to the current one."""


def check_job_name(value: object) -> str:
    """`value` if it can be the name of a job; `InvalidOption` otherwise."""
    if isfunction(value):  # `@job` without parentheses
        raise InvalidOption(f"@job input_fields a name: write @job('category:action') above {value.__name__}()")
    return _check_name(value, "a job name", _JOB_NAME, "a-z, 0-9 and . _ : - (at most 128 characters)", "mail:welcome")


def check_schedule_name(value: object) -> str:
    """`value` if it can be the name of a schedule; `InvalidOption` otherwise."""
    allowed = "a-z, 0-9 and . _ : - (at most 128 characters)"
    return _check_name(value, "the name of a schedule", _JOB_NAME, allowed, "reports:daily")


def check_queue_name(value: object, _option: str = "queue") -> str:
    """`value` if it can be the name of a queue; `InvalidOption` otherwise."""
    queue = _check_name(value, "a queue name", _QUEUE_NAME, "a-z, 0-9 and . _ - (at most 100 characters)", "emails")
    if queue.startswith("amq."):
        raise InvalidOption("a queue name must not begin with 'amq.': RabbitMQ reserves these names")
    return queue


def check_tenant(value: object, name: str = "tenant") -> str:
    """`value` if it can be the name of a tenant; `InvalidOption` otherwise."""
    return check_text(value, name, longest=128)


def check_version(value: object, name: str = "version") -> int:
    """`value` if it can be the version of a payload; `InvalidOption` otherwise."""
    return check_integer(value, name, low=1, high=1_000_000)


def _check_name(value: object, what: str, pattern: re.Pattern[str], allowed: str, example: str) -> str:
    if isinstance(value, str) and pattern.fullmatch(value):
        return value
    given = ascii(value[:40]) if isinstance(value, str) else describe(value)
    raise InvalidOption(f"{what} begins with a-z or 0-9 and has only {allowed}, as in {example!r}; not {given}")


def check_text(value: object, name: str, longest: int) -> str:
    """`value` if it is a short text on one line; `InvalidOption` otherwise. The message does not show it: a key or a
    tenant may be a secret or the name of a person."""
    if not isinstance(value, str):
        raise InvalidOption(f"{name} must be a string, not {describe(value)}")
    if not 1 <= len(value) <= longest:
        raise InvalidOption(f"{name} must have 1 to {longest} characters, not {len(value)}")
    if _UNPRINTABLE.search(value):
        raise InvalidOption(f"{name} must not contain control characters, line separators or lone surrogates")
    return value


def _check_retry(value: object, name: str) -> Retry:
    if not isinstance(value, Retry):
        raise InvalidOption(f"{name} must be a Retry(...), as in retry=Retry(attempts=3), not {describe(value)}")
    return value


def _check_tags(value: object, name: str) -> tuple[str, ...]:
    """Without duplicates, in the order given; a set is sorted."""
    if not isinstance(value, list | tuple | set | frozenset):
        raise InvalidOption(f"{name} must be a list of strings, as in tags=['signup'], not {describe(value)}")
    given = cast("Iterable[object]", value)
    ordered = sorted(given, key=str) if isinstance(value, set | frozenset) else given
    tags = tuple(dict.fromkeys(check_text(tag, "a tag", longest=64) for tag in ordered))
    if len(tags) > _MOST_TAGS:
        raise InvalidOption(f"a run can have at most {_MOST_TAGS} tags, not {len(tags)}")
    return tags


def _check_run_at(value: object, name: str) -> datetime:
    if not isinstance(value, datetime):
        raise InvalidOption(f"{name} must be a datetime, not {describe(value)}")
    if value.utcoffset() is None:
        raise InvalidOption(f"{name} has no time zone: use datetime.now(UTC) or datetime(..., tzinfo=UTC)")
    try:
        moment = value.astimezone(UTC)
    except OverflowError:
        moment = None
    if moment is None or moment.year not in _YEARS:
        raise InvalidOption(f"{name} must be in the years {_YEARS[0]} to {_YEARS[-1]}")
    return moment


def _check_meta(value: object, name: str) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise InvalidOption(f"{name} must be a JSON object (a dict), not {describe(value)}")
    given = dict(cast("Mapping[str, Any]", value))
    text = codec.encode(given, what=name, limit=codec.LIMITS.meta, error=InvalidOption)
    return cast("dict[str, Any]", codec.decode(text))


def _check_after(value: object, name: str) -> tuple[After, ...]:
    """Each run or batch once, in the order given."""
    given = cast("Iterable[object]", value if isinstance(value, list | tuple | set | frozenset) else [value])
    found = {one.id: one for one in map(_after, given)}
    if len(found) > _MOST_AFTER:
        raise InvalidOption(f"{name} takes at most {_MOST_AFTER} runs: put them in a batch, and wait for that")
    return tuple(found.values())


def _after(given: object) -> After:
    run_id = given if isinstance(given, str) else getattr(given, "id", None)
    if not isinstance(run_id, str) or not is_run_id(run_id):
        raise InvalidOption("after takes run handles, batches or their ids, as in after=[run]")
    return given if isinstance(given, After) else After(id=run_id)


def _check_transaction(value: object, name: str) -> Transaction:
    if not isinstance(value, Transaction):
        raise InvalidOption(
            f"{name} must be a SQLAlchemy Session, AsyncSession, Connection or AsyncConnection, not {describe(value)}"
        )
    return value


def _check_aliases(value: object, name: str) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise InvalidOption(f"{name} must be a list of job names, as in aliases=['mail:greet']")
    return tuple(check_job_name(alias) for alias in cast("Iterable[object]", value))


def _check_flag(value: object, name: str) -> bool:
    if not isinstance(value, bool):
        raise InvalidOption(f"{name} must be True or False, not {describe(value)}")
    return value


def _check_paths(value: object, name: str) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise InvalidOption(f"{name} must be a list of fields, as in {name}=['order_id', 'customer.email']")
    return tuple(check_text(field, f"a field of {name}", longest=200) for field in cast("Iterable[object]", value))


def _check_messages(value: object, name: str) -> Mapping[str, codec.TypeCodec]:
    if not isinstance(value, Mapping) or not all(isinstance(one, str) for one in cast("Iterable[object]", value)):
        raise InvalidOption(f"{name} are types by name, as in messages={{'approval': Approval}}")
    types = cast("Mapping[str, object]", value)
    return {one: codec.TypeCodec(kind, what=f"message {one}", limit=codec.LIMITS.result) for one, kind in types.items()}


def _check_upcast(value: object, name: str) -> Upcast:
    if not callable(value):
        raise InvalidOption(f"{name} is a function of (payload, version), not {describe(value)}")
    return value


class _SharedOptions(TypedDict, total=False):
    """Options of jobs and of dispatches. Durations are seconds or a timedelta."""

    queue: Annotated[str | None, check_queue_name]
    """Where the run waits for an actor."""
    priority: Annotated[int | None, partial(check_integer, low=0, high=9)]
    """0 to 9. 9 runs first; the default is 4."""
    retry: Annotated[Retry | None, _check_retry]
    """Attempts and backoff. With a dispatch, `on` and `never` of the job still apply."""
    timeout: Annotated[Duration | None, partial(seconds, positive=True)]
    """Time limit of each attempt."""
    expires_in: Annotated[Duration | None, partial(seconds, positive=True)]
    """A run that has not started this long after it was accepted ends as `expired`."""
    retention: Annotated[Duration | None, partial(seconds, positive=True, high=_TEN_YEARS)]
    """How long a finished run is kept."""
    tags: Annotated[Iterable[str] | None, _check_tags]
    """At most 20 tags of 1 to 64 characters."""
    unique: Annotated[Unique | Literal[False] | None, check_unique]
    """Allows one run at a time with the same values. False switches off what the job sets."""
    trace: Annotated[Relation | None, partial(check_choice, choices=Relation)]
    """How attempts relate to the dispatch in a trace: "parent" (children of the dispatch), "link" (own traces that link
    to it) or "none". The default is "parent", or "link" for runs that are delayed, replayed or dispatched in batches of
    20 and more."""


class JobOptions(_SharedOptions, total=False):
    """The options of a job, as in `@job(name, timeout=30)`. Durations are seconds or a timedelta."""

    retries: Annotated[int | None, partial(check_integer, low=0, high=MOST_ATTEMPTS - 1)]
    """Attempts after the first one. Use this and `retry_delay`, or `retry`."""
    retry_delay: Annotated[Duration | None, seconds]
    """Time between attempts."""
    aliases: Annotated[Sequence[str], _check_aliases]
    """Older names of the job. Runs with these names are still performed."""
    title: Annotated[str | None, partial(check_text, longest=100)]
    """What people call one of its runs, as in "order confirmation": the dashboard says "38 order confirmations"."""
    display_fields: Annotated[Sequence[str], _check_paths]
    """The fields of the payload by which people know a run, as in ["order_id", "customer.email"]. Lists show them in
    this order."""
    encrypt: Annotated[bool, _check_flag]
    """False stores its runs as plain text, although the runtime has keys for encryption."""
    plaintext_fields: Annotated[Sequence[str], _check_paths]
    """The fields of the payload that stay readable in the store if it is encrypted, as in ["order_id"]. Only these can
    be searched, and limits can count only by these."""
    version: Annotated[int, check_version]
    """The current version of the payload's format; the default is 1."""
    upcast: Annotated[Upcast | None, _check_upcast]
    """`upcast(payload, version)` converts the JSON value of an older payload to the current version."""
    messages: Annotated[Mapping[str, Any] | None, _check_messages]
    """The types of the messages that the handler waits for, by name. Then no others can be sent."""
    isolation: Annotated[Isolation | None, check_isolation]
    """"process" or `Process(...)` runs the handler in a child process, which can be killed."""
    on_lease_loss: Annotated[OnLeaseLoss, partial(check_choice, choices=OnLeaseLoss)]
    """"continue" lets a handler finish after its worker lost the lease; its result may be ignored."""
    limits: Annotated[Limit | Sequence[Limit] | None, check_limits]
    """How many runs may work at once or start in a period, in all processes together: `Concurrency`, `Rate`,
    `Breaker`."""


class EnvelopeOptions(_SharedOptions, total=False):
    """The options of one run. Durations are seconds or a timedelta."""

    delay: Annotated[Duration | None, seconds]
    """Start this long after acceptance: 0 to 365 days. Not together with `run_at`."""
    run_at: Annotated[datetime | None, _check_run_at]
    """Start at this time, an aware datetime. A time in the past means now."""
    after: Annotated[HasId | str | Iterable[HasId | str] | None, _check_after]
    """Start when these runs and batches have succeeded. Not together with `delay` or `run_at`."""
    idempotency_key: Annotated[str | None, partial(check_text, longest=255)]
    """1 to 255 characters. Dispatching the same job with the same key and tenant again returns the first run, unless
    that run has failed for good: see `on_failed_key`."""
    key_expires_in: Annotated[Duration | None, partial(seconds, positive=True, high=_TEN_YEARS)]
    """How long the key is valid after acceptance. By default, as long as its run is kept."""
    on_failed_key: Annotated[FailedKey | None, partial(check_choice, choices=FailedKey)]
    """What happens when the run with this key was dead-lettered, canceled or has expired: "new" (the default) creates a
    new run, "return" returns the old one."""
    tenant: Annotated[str | None, check_tenant]
    """1 to 128 characters. The default is `current_tenant()`."""
    meta: Annotated[Mapping[str, Any] | None, _check_meta]
    """A JSON object of at most 16 KiB that is stored with the run."""


class Options(EnvelopeOptions, total=False):
    """The options of a dispatch: those of its run, and a transaction."""

    tx: Annotated[Transaction | None, _check_transaction]
    """A SQLAlchemy session or connection to the store's database. The run exists only if this transaction commits."""


Checks: TypeAlias = Mapping[str, Callable[[Any, str], Any]]


def _checks_of(options: type) -> Checks:
    """The second argument of each `Annotated`, by the name of the option."""
    return {name: hint.__metadata__[0] for name, hint in get_type_hints(options, include_extras=True).items()}


DISPATCH_CHECKS: Final = _checks_of(Options)
JOB_CHECKS: Final = _checks_of(JobOptions)


def check_options(
    options: Mapping[str, Any], preset: Mapping[str, Any] | None = None, *, checks: Checks = DISPATCH_CHECKS
) -> dict[str, Any]:
    """`preset`, which was checked before, updated with the checked `options` that are not None.

    Durations become float seconds, `run_at` becomes UTC, tags become a tuple. `InvalidOption` for an unknown name or a
    value that cannot work.
    """
    checked: dict[str, Any] = dict(preset) if preset else {}
    for name, value in options.items():
        check = checks.get(name)
        if check is None:
            raise InvalidOption(_unknown(name, checks))
        if value is not None:
            checked[name] = check(value, name)
    if "delay" in checked and "run_at" in checked:
        raise InvalidOption("delay= and run_at= both set the start: give one of them")
    if "after" in checked and ("delay" in checked or "run_at" in checked):
        raise InvalidOption("after= sets the start: leave out delay= and run_at=")
    if "key_expires_in" in checked and "idempotency_key" not in checked:
        raise InvalidOption("key_expires_in= needs idempotency_key=")
    return checked


def _unknown(name: str, checks: Checks) -> str:
    hint = did_you_mean(name, checks) or f": known are {', '.join(sorted(checks))}"
    return f"there is no option {name[:40]!a}{hint}"


def envelope_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    """Checked options as fields of an envelope. `trace` is left out: it becomes part of the `tracestate`."""
    fields = dict(options)
    fields.pop("trace", None)
    if (retry := fields.pop("retry", None)) is not None:
        fields["max_attempts"] = retry.attempts
    if (unique := fields.get("unique")) is not None:
        fields["unique"] = unique.to_json()
    return fields
