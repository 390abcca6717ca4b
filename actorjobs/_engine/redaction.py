"""Redact the inferred secrets that a stored error keeps, before it reaches logs, spans, or observers."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from actorjobs import _codec as codec
from actorjobs._codec.redaction import Redactor
from actorjobs._model.claims import Claim
from actorjobs.errors import PayloadInvalid


def build_output_redactor(claim: Claim) -> Redactor:
    """Return a redactor for an error from which the executor has removed the secret fields."""
    texts = claim.payload.text, claim.constructor_args, claim.meta, claim.checkpoint
    contents: list[Any] = []
    with suppress(PayloadInvalid):  # The attempt itself reports this error.
        contents = [codec.decode(text) for text in texts if text]
    return Redactor(frozenset(), inferred=Redactor(frozenset(), *contents).inferred)
