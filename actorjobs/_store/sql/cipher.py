"""Encryption at rest.

Values are encrypted just before they are written, and decrypted by the `fetch_*` methods
of `StoreContext`.

Encrypted and plain values may stand side by side: each says itself what it is. A value whose key this process lacks
stays encrypted, and who needs its content finds that out by `check_decrypted`.

The `owner` of a value is the id of its run or batch, or the name of its schedule.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, TypeVar, cast

import orjson

from actorjobs._codec.encryption import Keys, is_encrypted
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import ClaimResult

T = TypeVar("T", bound="str | None")
R = TypeVar("R", bound=Mapping[str, Any])

COLUMNS: Final[Mapping[str, Sequence[str]]] = {
    "actorjobs_runs": ("payload", "constructor_args", "meta", "fingerprint", "checkpoint", "progress", "result"),
    "actorjobs_attempts": ("error",),
    "actorjobs_steps": ("result", "error"),
    "actorjobs_schedules": ("envelope",),
    "actorjobs_batches": ("then_calls", "catch_calls", "finally_calls"),
}
"""All that is encrypted, by table."""
ENCRYPTABLE: Final = tuple(dict.fromkeys(name for names in COLUMNS.values() for name in names))

CORRUPT: Final = "it cannot be decrypted"
"""Read in the place of a value that somebody has changed. It is no JSON, so the row counts as damaged."""


class Cipher:
    """The keys of a process, and what its jobs say about encryption. Without keys it changes nothing."""

    def __init__(self, keys: Keys | None = None, jobs: Mapping[str, Definition] | None = None) -> None:
        self.keys = keys
        self.jobs: Mapping[str, Definition] = {} if jobs is None else jobs

    def encrypt(self, job: str, owner: str, text: T, column: str = "") -> T | str:
        """The text as it is stored for a run of this job. For a job that is unknown here all of it is encrypted."""
        if self.keys is None or not isinstance(text, str) or not text or is_encrypted(text):
            return text
        definition = self.jobs.get(job)
        if definition is not None and not definition.encrypt:
            return text
        paths = (
            ("name",)
            if column == "error"
            else definition.plaintext_fields
            if definition and column == "payload"
            else ()
        )
        return self.keys.encrypt(text, owner, _picked(text, paths) if paths else "{}")

    def encrypt_row(self, job: str, owner: str, row: R) -> R:
        """A copy of the row as it is stored."""
        encrypted = {name: self.encrypt(job, owner, row[name], name) for name in ENCRYPTABLE if row.get(name)}
        return cast("R", {**row, **encrypted})

    def encrypt_calls(self, jobs: Collection[str], owner: str, text: str) -> str:
        """The same for the callbacks of a batch, which are of these jobs."""
        for job in jobs:
            text = self.encrypt(job, owner, text)
        return text

    def decrypt(self, owner: str, text: T) -> T | str:
        """The text as it was before it was stored, if this process has the key."""
        if self.keys is not None and text is not None and is_encrypted(text):
            return self.keys.decrypt(text, owner) or CORRUPT
        return text

    def decrypt_row(self, row: Mapping[Any, Any], owners: Mapping[str, str] | None = None) -> Mapping[Any, Any]:
        """Return a decrypted copy of a row. See `StoreContext.fetch_all` for `owners`."""
        if owners is not None:
            return {**row, **{name: self.decrypt(row[owner], row[name]) for name, owner in owners.items()}}
        owner = str(row.get("run_id") or row.get("id") or row.get("name"))
        return {**row, **{name: self.decrypt(owner, row[name]) for name in ENCRYPTABLE if row.get(name)}}

    def decrypt_claims(self, batches: Sequence[ClaimResult]) -> None:
        """Decrypt claims in place, because a copy would take longer than the decryption."""
        claims: list[Any] = [claim for batch in batches for claim in batch.claims]
        for claim in claims:
            claim.payload = self.decrypt(claim.run_id, claim.payload)
            if claim.constructor_args or claim.meta or claim.checkpoint:
                for name in ("constructor_args", "meta", "checkpoint"):
                    setattr(claim, name, self.decrypt(claim.run_id, getattr(claim, name)))


def _picked(text: str, paths: Sequence[str]) -> str:
    """A JSON object with those fields of this JSON text that are at these paths."""
    picked: dict[str, Any] = {}
    try:
        whole = orjson.loads(text)
    except ValueError:
        return "{}"
    for path in paths:
        value, into, (*outer, last) = whole, picked, path.split(".")
        try:
            for name in (*outer, last):
                value = value[name]
        except (KeyError, TypeError):
            continue
        for name in outer:
            into = into.setdefault(name, {})
        into[last] = value
    return orjson.dumps(picked).decode()
