"""Unique runs: a dispatch that equals a waiting or running one does not create a second run.

A unique index in the database decides, so that two dispatches at the same moment cannot both create a run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, Literal, TypeAlias, cast

import orjson

from actorjobs._codec import decode, encode
from actorjobs._model.run import Envelope
from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_choice, set_fields
from actorjobs.errors import InvalidOption, describe

While: TypeAlias = Literal["active", "queued"]
OnConflict: TypeAlias = Literal["return", "raise", "replace"]

_LONGEST_PERIOD: Final = 366 * 86400.0
_MOST_FIELDS: Final = 20


@dataclass(frozen=True, slots=True, init=False)
class Unique:
    """Allows one run of a job at a time with the same values.

    `by` names the fields of the payload (or constructor arguments) to compare; None compares all. A run blocks others
    until it has ended (`while_="active"`) or until it starts (`"queued"`). With `period`, time is cut into periods of
    this many seconds, and each allows one run, even after that has ended.

    A dispatch that finds such a run returns it (`on_conflict="return"`), raises `DuplicateRun` (`"raise"`), or replaces
    it if it still waits (`"replace"`): the run keeps its id and gets the payload, options, start time and attempts of
    the new dispatch; its checkpoint is deleted. `max_wait` limits how long replacing can put off the start: so many
    seconds after the first dispatch.

    With `while_="queued"` a run that has started is not retried once a newer one was dispatched: it ends as canceled.
    """

    by: tuple[str, ...] | None
    while_: While
    period: float | None
    on_conflict: OnConflict
    max_wait: float | None

    def __init__(
        self,
        by: Iterable[str] | None = None,
        *,
        while_: While = "active",
        period: Duration | None = None,
        on_conflict: OnConflict = "return",
        max_wait: Duration | None = None,
    ) -> None:
        set_fields(
            self,
            by=None if by is None else _check_by(by),
            while_=check_choice(while_, "while_", While),
            period=None if period is None else seconds(period, "period", low=1, high=_LONGEST_PERIOD),
            on_conflict=check_choice(on_conflict, "on_conflict", OnConflict),
            max_wait=None if max_wait is None else seconds(max_wait, "max_wait"),
        )
        if period is not None and while_ == "queued":
            raise InvalidOption("period= does not go with while_='queued': leave out while_")
        if max_wait is not None and on_conflict != "replace":
            raise InvalidOption("max_wait= needs on_conflict='replace'")

    def to_json(self) -> dict[str, Any]:
        """The rule as JSON, to store it with a run."""
        by = None if self.by is None else list(self.by)
        others = {name: getattr(self, name) for name in ("while_", "period", "on_conflict", "max_wait")}
        return {"by": by, **others}

    @classmethod
    def from_json(cls, data: object) -> Unique:
        """The rule that `to_json` wrote; `InvalidOption` for anything else."""
        if not isinstance(data, Mapping):
            raise InvalidOption(f"unique must be a JSON object as Unique.to_json() writes it, not {describe(data)}")
        kept = dict(cast("Mapping[str, Any]", data))
        kept.pop("at", None)  # see `digest_at`
        kept.pop("defaults", None)  # see `start_unique`
        unknown = kept.keys() - {"by", "while_", "period", "on_conflict", "max_wait"}
        if unknown:
            raise InvalidOption(
                f"unique has no {sorted(map(str, unknown))[0][:40]!a}: by, while_, period, on_conflict, max_wait"
            )
        return cls(kept.pop("by", None), **kept)

    def check_fields(self, known: Iterable[str]) -> None:
        """`InvalidOption` if `by` names a field that is not in `known`."""
        names = set(known)
        for name in self.by or ():
            if name not in names:
                have = ", ".join(sorted(names)) or "no fields at all"
                raise InvalidOption(f"unique: there is no field {name!r}; the payload has {have}")

    def digest(self, payload: Any, constructor_args: Mapping[str, Any]) -> str:
        """The same text for equal runs: 40 hex digits and a letter (p: period, q: queued, w: the whole life).

        With a period, the store appends the number of the current period by its own clock.
        """
        compared = decode(encode(self._compared(payload, constructor_args)))
        content = orjson.dumps(compared, option=orjson.OPT_SORT_KEYS)
        kind = "p" if self.period is not None else "q" if self.while_ == "queued" else "w"
        return sha256(content).hexdigest()[:40] + kind

    def _compared(self, payload: Any, constructor_args: Mapping[str, Any]) -> Any:
        if self.by is None:
            return [payload, constructor_args]
        fields = dict(cast("Mapping[str, Any]", payload)) if isinstance(payload, Mapping) else {}
        known = {**constructor_args, **fields}
        for name in self.by:  # a task of Django's has its arguments one level down, as in "kwargs.order_id"
            outer, _, inner = name.partition(".")
            if inner and isinstance(known.get(outer), dict) and inner in known[outer]:
                known.setdefault(name, known[outer][inner])
        self.check_fields(known)
        return {name: known[name] for name in self.by}


def check_unique(value: object, name: str) -> Unique | None:
    """`value` if it is a `Unique`, None for False; `InvalidOption` otherwise."""
    if value is False:
        return None
    if not isinstance(value, Unique):
        raise InvalidOption(f"{name} must be Unique(...), as in unique=Unique(by=('email',)), not {describe(value)}")
    return value


def _check_by(by: Iterable[str]) -> tuple[str, ...]:
    if isinstance(by, str) or not isinstance(by, list | tuple | set | frozenset):
        raise InvalidOption(f"by must be a list of field names, as in by=('email',), not {describe(by)}")
    names = tuple(cast("Iterable[object]", by))
    if not 1 <= len(names) <= _MOST_FIELDS or not all(isinstance(name, str) and name for name in names):
        raise InvalidOption(f"by must name 1 to {_MOST_FIELDS} fields; leave it out to compare the whole payload")
    return tuple(sorted(set(cast("tuple[str, ...]", names))))


def may_replace(envelope: Envelope) -> bool:
    """Whether its dispatch may change a run that is there."""
    return envelope.unique is not None and envelope.unique.get("on_conflict") == "replace"


def unique_digest(envelope: Envelope) -> str | None:
    """`Unique.digest` of an envelope. None without `unique`, and for a run that waits for others: it has no place yet,
    because its payload may not be whole. `InvalidOption` if the payload lacks a field of `by`."""
    if envelope.unique is None:
        return None
    rule = Unique.from_json(envelope.unique)
    if rule.on_conflict == "replace" and envelope.idempotency_key is not None:
        raise InvalidOption(
            "idempotency_key= does not go with on_conflict='replace': a repeated dispatch would replace a newer one"
        )
    return None if envelope.after else rule.digest(envelope.payload, envelope.constructor_args)
