"""Tests for the choice of what is encrypted, without a database."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

import actorjobs as aj
from actorjobs._codec.encryption import check_decrypted, is_encrypted
from actorjobs._model.claims import ClaimResult
from actorjobs._model.encoded import EncodedPayload
from actorjobs._store.sql.cipher import CORRUPT, Cipher
from actorjobs.errors import EncryptionKeyMissing
from tests.support.engine import new_claims

KEY = aj.Keys.generate()
JOBS = {
    "secret": Mock(encrypt=True, plaintext_fields=("missing", "id.part", "id", "a.b.c", "a.d")),
    "public": Mock(encrypt=False),
}
DOCUMENT = '{"id":7,"name":"Ann","a":{"b":{"c":1,"hidden":2},"d":3}}'


@pytest.fixture
def cipher() -> Cipher:
    return Cipher(aj.Keys(KEY), JOBS)


@pytest.mark.parametrize(
    ("job", "column", "text", "readable"),
    [
        ("secret", "payload", DOCUMENT, {"id": 7, "a": {"b": {"c": 1}, "d": 3}}),
        ("secret", "payload", "not JSON", {}),
        ("secret", "result", DOCUMENT, {}),
        ("unknown", "payload", DOCUMENT, {}),
        ("unknown", "error", DOCUMENT, {"name": "Ann"}),
    ],
)
def test_only_chosen_fields_stay_readable(cipher: Cipher, job: str, column: str, text: str, readable: Any) -> None:
    row = cipher.encrypt_row(job, "run", {"id": "run", column: text})
    stored = json.loads(row[column])
    del stored["$encrypted"]
    assert (stored, cipher.decrypt_row(row)) == (readable, {"id": "run", column: text})


def test_value_is_encrypted_once_if_any_job_requires_it(cipher: Cipher) -> None:
    assert [cipher.encrypt("secret", "run", value) for value in (None, "", 7)] == [None, "", 7]
    assert cipher.encrypt_calls(["public"], "batch", "[]") == "[]"
    stored = cipher.encrypt_calls(["public", "secret", "unknown"], "batch", "[]")
    assert is_encrypted(stored)
    assert [cipher.decrypt(owner, stored) for owner in ("batch", "other")] == ["[]", CORRUPT]
    with pytest.raises(EncryptionKeyMissing, match=cipher.keys.ids[0]):
        check_decrypted(None, "[]", Cipher().decrypt("batch", stored))


@pytest.mark.parametrize("name", ["payload", "constructor_args", "meta", "checkpoint"])
def test_claims_and_their_followers_are_decrypted(cipher: Cipher, name: str) -> None:
    first, follower = (new_claims(run, **{name: cipher.encrypt("secret", run, run)})[0] for run in "ab")
    [first] = cipher.decrypt_claims(ClaimResult(claims=[replace(first, followers=(follower,))])).claims
    expected = [EncodedPayload("a"), EncodedPayload("b")] if name == "payload" else ["a", "b"]
    assert [getattr(claim, name) for claim in (first, *first.followers)] == expected
