"""Unique jobs, which deduplicate runs by their payload.

A unique index in the database enforces the rule, so two concurrent dispatches cannot
both create a run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, Literal, TypeAlias, cast

import orjson

from actorjobs._codec import decode, encode
from actorjobs._jobs.options.foreign import DEBOUNCE_HINT
from actorjobs._model.merging import TIMING_KEY
from actorjobs._model.run import Envelope
from actorjobs._model.unique_digest import HASH_LENGTH, DigestKind, UniqueDigest
from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_choice, check_fields, normalize_name, set_fields, with_usage
from actorjobs.errors import InvalidOption, describe

While: TypeAlias = Literal["active", "queued"]
"""The period in which a run holds its unique key. See `Unique`."""
OnConflict: TypeAlias = Literal["return", "raise", "replace"]
"""The behavior of a dispatch that finds a duplicate. See `Unique`."""

_MAX_PERIOD: Final = 366 * 86400.0
_MAX_FIELDS: Final = 20
_FIELDS: Final = ("by", "while_", "period", "on_conflict", "max_wait")


@dataclass(frozen=True, slots=True, init=False)
class Unique:
    """A rule that allows only one run of a job per unique key.

    The unique key consists of the job, the tenant, and the values of the `by` fields. A
    unique index in the database enforces the rule, so it holds for concurrent
    dispatches too. See docs/jobs/deduplication.md.

    Attributes:
        by: The sorted names of the compared fields, or `None` for all fields.
        while_: The period in which a run holds its unique key.
        period: The length of the uniqueness window in seconds, or `None`.
        on_conflict: The behavior of a dispatch that finds a duplicate.
        max_wait: The maximum time in seconds by which replacements can postpone the
            run, or `None`.

    Example:
        ```python
        # Allow one unfinished run per customer.
        @aj.job("search:reindex", unique=aj.Unique("customer_id"))
        async def reindex(customer_id: int) -> None: ...


        # Debounce: start 10 seconds after the last dispatch.
        @aj.job("meters:sum", delay=10, unique=aj.Unique("meter_id", on_conflict="replace", max_wait=60))
        async def sum_meter(meter_id: int) -> None: ...
        ```
    """

    by: tuple[str, ...] | None
    while_: While
    period: float | None
    on_conflict: OnConflict
    max_wait: float | None
    _has_default_while: bool = field(repr=False, compare=False)

    @with_usage(DEBOUNCE_HINT, keyword="delay")
    def __init__(
        self,
        by: str | Iterable[str] | None = None,
        *,
        while_: While | None = None,
        period: Duration | None = None,
        on_conflict: OnConflict = "return",
        max_wait: Duration | None = None,
    ) -> None:
        """Create a uniqueness rule.

        Args:
            by: The name of the payload field or constructor argument to compare, or 1 to
                20 names. By default, all of them are compared. `None` is a value like any other.
            while_: `"active"` holds the key until the run finishes, and `"queued"`
                holds it until the run first starts. The default is `"active"`. If a job
                declares `on_conflict="replace"` with `by` and no `period`, its default is
                `"queued"`, which keeps the latest payload.
            period: Allow one run per fixed window of this length, even after that run
                has succeeded. In seconds or as a `timedelta`, from 1 second to 366
                days. Retention keeps the run until the window ends. Requires
                `while_="active"`.
            on_conflict: `"return"` returns the existing run, and `"raise"` raises
                `DuplicateRun`. `"replace"` updates the existing run if it is still
                waiting. The run keeps its ID, loses its checkpoint, and takes the
                payload, options, start time, and attempt limit of the new dispatch.
                With `while_="queued"` and `by`, a failed run is obsolete once a newer
                payload has started. If the job declares this rule, the runs of one key
                are also performed in order. Unless `by` has every field, this rule cannot
                be combined with `chunk` or `expires_in`.
            max_wait: The maximum time by which replacements can postpone the start,
                measured from the first dispatch, in seconds or as a `timedelta`.
                It never makes a run due earlier than it already was. Requires
                `on_conflict="replace"`.

        Raises:
            InvalidOption: An argument is invalid or conflicts with another argument.
        """
        set_fields(
            self,
            by=None if by is None else _check_by(by),
            while_="active" if while_ is None else check_choice(while_, "while_", While),
            period=None if period is None else seconds(period, "period", low=1, high=_MAX_PERIOD),
            on_conflict=check_choice(on_conflict, "on_conflict", OnConflict),
            max_wait=None if max_wait is None else seconds(max_wait, "max_wait"),
            _has_default_while=while_ is None,
        )
        if period is not None and while_ == "queued":
            raise InvalidOption("period= cannot be combined with while_='queued'. Remove while_=.")
        if max_wait is not None and on_conflict != "replace":
            raise InvalidOption("max_wait= requires on_conflict='replace'.")

    def to_json(self) -> dict[str, Any]:
        """Serialize the rule for storage with a run.

        Returns:
            A JSON-compatible dictionary with one key per attribute.
        """
        by = None if self.by is None else list(self.by)
        return {name: getattr(self, name) for name in _FIELDS} | {"by": by}

    @classmethod
    def from_json(cls, data: object) -> Unique:
        """Deserialize a stored rule.

        Args:
            data: The output of `to_json`.

        Returns:
            The rule that `to_json` serialized.

        Raises:
            InvalidOption: `data` is not a valid serialized rule.
        """
        if not isinstance(data, Mapping):
            raise InvalidOption(f"unique must be a JSON object produced by Unique.to_json(), got {describe(data)}.")
        arguments = dict(cast("Mapping[str, Any]", data))
        arguments.pop("at", None)  # Added by `envelope_for_tick` for scheduled runs.
        arguments.pop("defaults", None)  # Added for chain links with a partial payload.
        arguments.pop(TIMING_KEY, None)  # Added for deferred runs.
        arguments.pop("optional", None)  # Added by `with_optional_fields`.
        unknown = arguments.keys() - _FIELDS
        if unknown:
            raise InvalidOption(
                f"unique has an unknown key {sorted(map(str, unknown))[0][:40]!a}. Valid keys: {', '.join(_FIELDS)}."
            )
        if isinstance(arguments.get("by"), str):
            raise InvalidOption("unique must be a JSON object produced by Unique.to_json(), in which by is a list.")
        return cls(arguments.pop("by", None), **arguments)


def as_job_rule(rule: Unique) -> Unique:
    """Return a rule with the default `while_` of a job, whose runs can be ordered by their key."""
    # A run that has started cannot take a newer payload, which therefore needs its own run.
    return _while_queued(rule) if rule.on_conflict == "replace" and _may_change_while(rule) else rule


def as_dispatch_rule(rule: Unique, declared: Unique | None) -> Unique:
    """Return the rule of a dispatch, which gets the job's default if the job has one for the same fields."""
    if declared is None or not (_is_latest(declared) and _may_change_while(declared)):
        return rule
    return _while_queued(rule) if declared.by == rule.by and _may_change_while(rule) else rule


def _may_change_while(rule: Unique) -> bool:
    return rule._has_default_while and rule.by is not None and rule.period is None  # pyright: ignore[reportPrivateUsage]


def _while_queued(rule: Unique) -> Unique:
    queued = Unique(rule.by, on_conflict=rule.on_conflict, max_wait=rule.max_wait)
    set_fields(queued, while_="queued")  # This still counts as the default.
    return queued


def _is_latest(rule: Unique) -> bool:
    return rule.while_ == "queued" and rule.on_conflict == "replace"


def check_latest_wins(rule: Unique | None, fields: Collection[str] | None, *, expires: bool, is_chunked: bool) -> None:
    """Check a rule against the other options of its runs.

    `fields` has the names of the payload fields and constructor arguments, if they are known.

    Raises:
        InvalidOption: The rule is "keep the latest", but could leave an older payload in effect.
    """
    if rule is None or rule.by is None or not _is_latest(rule):
        return
    if fields is not None and set(fields) <= set(rule.by):  # All runs of a key have the same payload.
        return
    if is_chunked:
        option = "chunk="
        risk = "chunks have no order, so an older payload could be applied last"
    elif expires:
        option = "expires_in="
        risk = "the newest payload could expire, and leave older data in place"
    else:
        return
    raise InvalidOption(
        f"{option} cannot be combined with a Unique rule that keeps the latest payload, because {risk}. "
        f"Remove {option}, or pass only an ID, omit by=, and load the latest data in the handler. "
        "If a payload may be dropped while an earlier one is running, pass while_='active'."
    )


def digest_default(value: Any) -> str:
    """Hash a JSON value, because it is stored unencrypted and a default may be secret."""
    return sha256(orjson.dumps(value, option=orjson.OPT_SORT_KEYS)).hexdigest()[:16]


def with_optional_fields(config: Mapping[str, Any], optional: Mapping[str, str]) -> dict[str, Any]:
    """Add the defaults of the compared fields to a serialized rule."""
    # A field that has its default is left out of the digest, so the digest is the same
    # in a release that lacks the field.
    if config.get("by") is not None:
        prefixes = tuple(f"{name}." for name in config["by"])
        optional = {path: digest for path, digest in optional.items() if path.startswith(prefixes)}
    return {**config, "optional": dict(optional)} if optional or "optional" in config else dict(config)


def omit_defaults(value: Any, optional: Mapping[str, str], prefix: str = "") -> Any:
    """Remove the fields that have their defaults from a JSON value."""
    if optional and isinstance(value, list):
        return [omit_defaults(item, optional, prefix) for item in cast("Iterable[Any]", value)]
    if not optional or not isinstance(value, dict):
        return value
    return {
        name: omit_defaults(item, optional, f"{prefix}{name}.")
        for name, item in cast("dict[str, Any]", value).items()
        if prefix + name not in optional or optional[prefix + name] != digest_default(item)
    }


def payload_digest(config: Mapping[str, Any], version: int, payload: Any, constructor_args: Mapping[str, Any]) -> str:
    """Compute the digest that duplicate runs have in common.

    Args:
        config: The serialized uniqueness rule.
        version: The version of the payload.
        payload: The payload as a JSON value.
        constructor_args: The constructor arguments as JSON values.

    Returns:
        The text of a `UniqueDigest`. With `period`, the store adds the number of the
        current period, based on the database's clock.

    Raises:
        InvalidOption: `by` refers to an unknown field.
    """
    rule = Unique.from_json(config)
    if isinstance(config.get("optional"), dict):
        payload = omit_defaults(decode(encode(payload)), config["optional"])
    compared = decode(encode(_compared_values(rule, payload, constructor_args)))
    content = orjson.dumps(compared, option=orjson.OPT_SORT_KEYS)
    if rule.period is not None:
        kind = DigestKind.PERIOD
    elif rule.while_ == "queued":
        kind = DigestKind.QUEUED
    else:
        kind = DigestKind.ACTIVE
    # Equal payloads of two versions may mean different work. Only the fields in `by` keep their meaning.
    prefix = f"v{version:08x}" if rule.by is None and version > 1 else ""
    payload_hash = prefix + sha256(content).hexdigest()[len(prefix) : HASH_LENGTH]
    return str(UniqueDigest(payload_hash, kind))


def _compared_values(rule: Unique, payload: Any, constructor_args: Mapping[str, Any]) -> Any:
    if rule.by is None:
        return [payload, constructor_args]
    fields = dict(cast("Mapping[str, Any]", payload)) if isinstance(payload, Mapping) else {}
    values = {**constructor_args, **fields}
    for name in rule.by:  # The arguments of a Django task are nested, as in "kwargs.order_id".
        outer, _, inner = name.partition(".")
        if inner and isinstance(values.get(outer), dict) and inner in values[outer]:
            values.setdefault(name, values[outer][inner])
    check_fields("unique", rule.by, values)
    return {name: values[name] for name in rule.by}


def check_unique(value: object, name: str) -> Unique | None:
    """Validate the `unique` option, converting `False` to `None`."""
    if value is False:
        return None
    if not isinstance(value, Unique):
        raise InvalidOption(f"{name} must be a Unique, as in unique=Unique(by='email'), got {describe(value)}.")
    return value


def _check_by(by: Iterable[str]) -> tuple[str, ...]:
    if isinstance(by, str):
        by = [by]
    if not isinstance(by, list | tuple | set | frozenset):
        raise InvalidOption(
            f"by must be a field's name or a list of names, as in by='email', got {describe(by)}. "
            "To exempt a dispatch from the rule, use options(unique=False)."
        )
    names = tuple(map(normalize_name, cast("Iterable[object]", by)))
    has_invalid_name = not all(isinstance(name, str) and name for name in names)
    if has_invalid_name or not 1 <= len(names) <= _MAX_FIELDS:
        raise InvalidOption(f"by must name 1 to {_MAX_FIELDS} fields. Omit it to compare the whole payload.")
    return tuple(sorted(set(cast("tuple[str, ...]", names))))


def may_replace(envelope: Envelope) -> bool:
    """Return `True` if dispatching the envelope can replace an existing run."""
    return envelope.unique is not None and envelope.unique.get("on_conflict") == "replace"


def keeps_latest(envelope: Envelope) -> bool:
    """Return `True` if the envelope's uniqueness rule is "keep the latest"."""
    return envelope.unique is not None and envelope.unique.get("while_") == "queued" and may_replace(envelope)


def check_publishable(envelope: Envelope) -> None:
    """Raise `InvalidOption` if a message from a broker could replace a newer payload."""
    if may_replace(envelope):
        raise InvalidOption(
            f"Expected a message for a job without Unique(on_conflict='replace'), got one for {envelope.job}. "
            "Workers record messages in any order, so an older payload could replace a newer one. "
            "Dispatch the job from a Runtime, or use Unique(while_='queued') and load the latest data in the handler."
        )


def unique_digest(envelope: Envelope) -> str | None:
    """Return the envelope's `payload_digest`, or `None` if it has no unique key.

    A run with dependencies has no unique key yet, because its payload may be
    incomplete.

    Raises:
        InvalidOption: The rule is invalid, refers to a missing field, or conflicts with
            the envelope's idempotency key.
    """
    if envelope.unique is None:
        return None
    rule = Unique.from_json(envelope.unique)
    if envelope.after:  # It gets its own row, which keeps the idempotency key even if a duplicate does the work.
        return None
    if rule.on_conflict == "replace" and envelope.idempotency_key is not None:
        raise InvalidOption(
            "idempotency_key= cannot be combined with on_conflict='replace', "
            "because repeating an old dispatch would overwrite a newer one."
        )
    return payload_digest(envelope.unique, envelope.version, envelope.payload, envelope.constructor_args)
