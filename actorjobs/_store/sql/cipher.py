"""Encryption at rest.

Values are encrypted just before they are written, and decrypted by the `fetch_*`
methods of `StoreContext`.

Encrypted values are self-describing, so they can coexist with plaintext values. If
this process lacks the key for a value, the value stays encrypted. Code that needs the
content calls `check_decrypted` to detect this.

The `owner` of a value is the ID of its run, batch, or message, or the name of its schedule.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar, cast

import orjson

from actorjobs._codec.encryption import Keys, is_encrypted
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import Claim, ClaimResult
from actorjobs._model.encoded import Encoded, EncodedPayload
from actorjobs._model.unset_fields import convert_marks

T = TypeVar("T", bound="str | None")
R = TypeVar("R", bound=Mapping[str, Any])

COLUMNS: Final[Mapping[str, Sequence[str]]] = {
    "actorjobs_runs": (
        *("payload", "unset_fields", "first_payload", "constructor_args", "meta", "fingerprint"),
        *("checkpoint", "progress", "result", "result_details"),
    ),
    "actorjobs_attempts": ("error", "log"),
    "actorjobs_steps": ("result", "result_details", "error", "checkpoint"),
    "actorjobs_streams": ("value",),
    "actorjobs_messages": ("value", "value_details"),
    "actorjobs_schedules": ("envelope",),
    "actorjobs_batches": ("then_calls", "catch_calls", "finally_calls"),
}
"""The encrypted columns of each table. In `unset_fields`, only the marks are encrypted."""
ENCRYPTABLE: Final = tuple(dict.fromkeys(name for names in COLUMNS.values() for name in names))

CORRUPT: Final = "it cannot be decrypted"
"""The placeholder for an encrypted value that was tampered with.

It is not valid JSON, so the row is treated as corrupt.
"""


class Cipher:
    """The encryption keys of a process and the encryption options of its jobs.

    Without keys, all values pass through unchanged.
    """

    def __init__(self, keys: Keys | None = None, jobs: Mapping[str, Definition] | None = None) -> None:
        self.keys = keys
        self.jobs: Mapping[str, Definition] = {} if jobs is None else jobs

    @property
    def is_encrypting(self) -> bool:
        """Whether this process has a key with which it encrypts."""
        return self.keys is not None and self.keys._is_encrypting  # pyright: ignore[reportPrivateUsage]

    def covers(self, job: str) -> bool:
        """Return whether encryption applies to a job, as it does to any unregistered job."""
        definition = self.jobs.get(job)
        return definition is None or definition.encrypt

    def encrypt(self, job: str, owner: str, text: T, column: str = "") -> T | str:
        """Return the stored form of a value that belongs to a run of `job`.

        If the job is not registered in this process, the whole value is encrypted.
        """
        if self.keys is None or not isinstance(text, str) or not text or is_encrypted(text):
            return text
        if not self.is_encrypting or not self.covers(job):
            return text
        if column == "unset_fields":
            return convert_marks(text, lambda marks: self.encrypt(job, owner, marks))
        definition = self.jobs.get(job)
        paths: Sequence[str] = ()
        if column == "error":
            paths = ("name",)
        elif definition and column == "payload":
            paths = definition.plaintext_fields
        return self.keys._encrypt(text, owner, _extract_fields(text, paths) if paths else "{}")  # pyright: ignore[reportPrivateUsage]

    def encrypt_row(self, job: str, owner: str, row: R) -> R:
        """Return a copy of the row with its sensitive columns encrypted."""
        encrypted = {name: self.encrypt(job, owner, row[name], name) for name in ENCRYPTABLE if row.get(name)}
        return cast("R", {**row, **encrypted})

    def encrypt_calls(self, jobs: Collection[str], owner: str, text: str) -> str:
        """Encrypt the callbacks of a batch if any of their jobs requires encryption."""
        for job in jobs:
            text = self.encrypt(job, owner, text)
        return text

    def decrypt(self, owner: str, text: T, column: str = "") -> T | str:
        """Decrypt a stored value, or return it unchanged if its key is missing."""
        if column == "unset_fields" and text is not None:
            return convert_marks(text, lambda marks: self.decrypt(owner, marks))
        if self.keys is not None and text is not None and is_encrypted(text):
            return self.keys._decrypt(text, owner) or CORRUPT  # pyright: ignore[reportPrivateUsage]
        return text

    def decrypt_value(self, owner: str, stored: Encoded) -> Encoded:
        """Decrypt a result or a message, like `decrypt`."""
        return Encoded(self.decrypt(owner, stored.text), self.decrypt(owner, stored.details))

    def decrypt_row(self, row: Mapping[Any, Any], owners: Mapping[str, str] | None = None) -> Mapping[Any, Any]:
        """Return a decrypted copy of a row.

        See `StoreContext.fetch_all` for the meaning of `owners`.
        """
        if owners is not None:
            return {**row, **{name: self.decrypt(row[owner], row[name], name) for name, owner in owners.items()}}
        owner = str(row.get("run_id") or row.get("id") or row.get("name"))
        return {**row, **{name: self.decrypt(owner, row[name], name) for name in ENCRYPTABLE if row.get(name)}}

    def decrypt_claims(self, result: ClaimResult) -> ClaimResult:
        return replace(result, claims=[self._decrypt_claim(claim) for claim in result.claims])

    def _decrypt_claim(self, claim: Claim) -> Claim:
        decrypt = partial(self.decrypt, claim.run_id)
        values: dict[str, Any] = {
            "payload": EncodedPayload(decrypt(claim.payload.text), decrypt(claim.payload.details, "unset_fields")),
            "followers": tuple(map(self._decrypt_claim, claim.followers)),
            **{name: decrypt(getattr(claim, name)) for name in ("constructor_args", "meta", "checkpoint")},
        }
        return (
            claim if all(value == getattr(claim, name) for name, value in values.items()) else replace(claim, **values)
        )


def _extract_fields(text: str, paths: Sequence[str]) -> str:
    """Return a JSON object with only the fields of `text` at the dotted `paths`."""
    extracted: dict[str, Any] = {}
    try:
        document = orjson.loads(text)
    except ValueError:
        return "{}"
    for path in paths:
        *parents, field = path.split(".")
        value = document
        try:
            for name in (*parents, field):
                value = value[name]
        except (KeyError, TypeError):
            continue
        target = extracted
        for name in parents:
            target = target.setdefault(name, {})
        target[field] = value
    return orjson.dumps(extracted).decode()
