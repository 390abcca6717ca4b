"""The stored form of a value: its JSON text, and the details that the text lacks.

The details are the text of an `UnsetFields`. A result, a step result, or a message stores
them after a checksum of the record and the JSON. A previous release may rewrite such a value
without its details, which the checksum then invalidates. The checksum could confirm a guess
at the value, so details are encrypted and redacted with their value.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import orjson

from actorjobs._model.marks import compute_checksum
from actorjobs._model.unset_fields import UnsetFields, carry_unset


@dataclass(slots=True, unsafe_hash=True)  # Like `record`, because every run creates these.
class Encoded:
    """A result, a step result, or a message."""

    text: str
    details: str | None = None

    @staticmethod
    def sign(text: str, value: Any, record: UnsetFields | None) -> Encoded:
        """Pair the text of a JSON value with its record."""
        return Encoded(text, None if record is None else f"{_sign(record, value)}.{record}")

    @property
    def value(self) -> Any:
        """A new copy of the JSON value."""
        return orjson.loads(self.text)

    def read_record(self) -> UnsetFields | None:
        """Return the record, unless the details are corrupt, encrypted, or for another value."""
        if not isinstance(self.details, str):
            return None
        checksum, _, record = self.details.partition(".")
        return UnsetFields.bind(record, self.text) if checksum == _sign(record, self.value) else None


@dataclass(slots=True, unsafe_hash=True)
class EncodedPayload(Encoded):
    """A payload, whose details are the `unset_fields` of its envelope, and have no checksum."""

    def read_record(self) -> UnsetFields | None:
        """Return the record.

        Raises:
            PayloadInvalid: The payload has changed, and the details are malformed.
        """
        return carry_unset(self.details, self.text, self.text)

    def with_text(self, text: str) -> EncodedPayload:
        """Return a changed payload, with the details of its unchanged parts.

        Raises:
            PayloadInvalid: The details are malformed.
        """
        return self if text == self.text else EncodedPayload(text, carry_unset(self.details, self.text, text))

    def to_fields(self) -> dict[str, Any]:
        """Return the payload as the fields of an `Envelope` or a `Run`."""
        return {"payload": self.value, "unset_fields": self.details}


NULL = Encoded("null")
"""The value of a run or a journal entry that has stored no result."""


def get_text(value: Encoded | None) -> str | None:
    """Return the JSON text of an optional value."""
    return None if value is None else value.text


def _sign(record: str, value: Any) -> str:
    return f"{compute_checksum([record, value]):08x}"
