"""Checks envelopes that were made by hand, as strictly as a dispatch checks its options."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from actorjobs import _codec as codec
from actorjobs._jobs import Definition, Schedule, unique_digest
from actorjobs._jobs.options.spec import EnvelopeOptions, check_options, check_version
from actorjobs._model.retry import MOST_ATTEMPTS, Retry
from actorjobs._model.run import Envelope
from actorjobs.errors import InvalidOption

_OTHERS = {"retry", "unique", "tags", "meta", "after"}
_OPTIONS = EnvelopeOptions.__annotations__.keys() & Envelope.model_fields.keys() - _OTHERS
"""The options that an envelope holds in the form in which callers give them."""
_TRACEPARENT = re.compile(r"[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")


def check_made_by_hand(envelope: object, definition: Definition | None) -> Envelope:
    """Return the envelope. `InvalidOption` or `PayloadInvalid` for values that no dispatch would build. The payload is
    checked if the job is known here."""
    if not isinstance(envelope, Envelope):
        raise InvalidOption(f"an Envelope is needed here, not a value of type {type(envelope).__name__}")
    # only checked if there are any
    costly = {"tags": envelope.tags or None, "meta": envelope.meta or None, "after": envelope.after or None}
    check_options({name: getattr(envelope, name) for name in _OPTIONS} | costly)
    if not 1 <= envelope.max_attempts <= MOST_ATTEMPTS:
        raise InvalidOption(f"max_attempts lies between 1 and {MOST_ATTEMPTS}, not {envelope.max_attempts}")
    if envelope.retry is not None:
        Retry.from_json(envelope.retry)
    if envelope.traceparent is not None and _TRACEPARENT.fullmatch(envelope.traceparent) is None:
        raise InvalidOption("traceparent is no W3C trace context: leave it out to get one")
    check_version(envelope.version)
    if envelope.unique is not None:
        unique_digest(envelope)
    if definition is not None and all(after.takes is None for after in envelope.after):
        constructor_args = codec.encode(envelope.constructor_args, what="constructor_args")
        definition.decode_payload(codec.encode(envelope.payload), constructor_args, version=envelope.version)
    return envelope


def check_are_several(envelopes: object) -> None:
    """`InvalidOption` for one envelope instead of a list."""
    if isinstance(envelopes, Envelope):
        raise InvalidOption("dispatch_many takes a list of envelopes, as in [envelope]")


def check_is_list(name: str, value: object) -> None:
    """`InvalidOption` unless it is a list or a tuple."""
    if not isinstance(value, list | tuple):
        raise InvalidOption(f"{name}= takes a list, as in {name}=[...], not a value of type {type(value).__name__}")


def check_is_names(name: str, value: Collection[object]) -> None:
    """`InvalidOption` unless it holds names. A single string would be read as its letters."""
    if isinstance(value, str) or not all(isinstance(one, str) for one in value):
        raise InvalidOption(f"{name}= takes names, as in {name}={{'acme'}}")


def check_is_mapping(name: str, value: object) -> None:
    """`InvalidOption` unless it is a mapping."""
    if not isinstance(value, Mapping):
        raise InvalidOption(f"{name}= takes a dict, as in {name}={{'emails': 10}}, not a {type(value).__name__}")


def check_schedules(schedules: Sequence[object]) -> None:
    """`InvalidOption` unless it is a list of schedules with different names."""
    check_is_list("schedules", schedules)
    names = set[str]()
    for one in schedules:
        if not isinstance(one, Schedule):
            raise InvalidOption(f"schedules= takes Schedule(...), not a value of type {type(one).__name__}")
        if one.name in names:
            raise InvalidOption(f"two schedules are called {one.name!r}: rename one of them")
        names.add(one.name)
