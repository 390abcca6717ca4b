"""Checks envelopes that were made by hand, as strictly as a dispatch checks its options."""

from __future__ import annotations

import re

from actorjobs import _codec as codec
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.spec import EnvelopeOptions, check_options, check_version
from actorjobs._jobs.options.unique import unique_digest
from actorjobs._model.retry import MOST_ATTEMPTS, Retry
from actorjobs._model.run import Envelope
from actorjobs.errors import InvalidOption

_OTHERS = {"retry", "unique", "tags", "meta", "after"}
_OPTIONS = EnvelopeOptions.__annotations__.keys() & Envelope.model_fields.keys() - _OTHERS
"""The options that an envelope holds in the form in which callers give them."""
_TRACEPARENT = re.compile(r"[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")


def validate_envelope(envelope: object, definition: Definition | None) -> Envelope:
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
    if definition is not None and all(after.input_fields is None for after in envelope.after):
        constructor_args = codec.encode(envelope.constructor_args, what="constructor_args")
        definition.decode_payload(codec.encode(envelope.payload), constructor_args, version=envelope.version)
    return envelope
