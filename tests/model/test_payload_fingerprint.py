"""The fingerprints that reveal when an idempotency key is reused with other arguments."""

from __future__ import annotations

import pytest

from actorjobs._model.payload_fingerprint import (
    BodyFormat,
    build_fingerprint,
    digest_body,
    has_same_body_format,
    is_same_payload,
)

PAYLOAD = {"b": 2, "a": 1}
HASH = "43258cff783fe7036d8a43033f830adfc60ec037382473548ac742b888292777"
"""The SHA-256 hash of `{"a":1,"b":2}`."""


def test_body_digest_is_the_format_and_a_short_hash_with_sorted_keys() -> None:
    assert digest_body(BodyFormat.PRODUCER, PAYLOAD) == f"p{HASH[:24]}"
    assert digest_body(BodyFormat.RAW, PAYLOAD) == f"r{HASH[:24]}"
    assert digest_body(BodyFormat.REQUEST, PAYLOAD) == f"h{HASH[:24]}"


def test_fingerprint_is_the_hash_of_the_arguments_followed_by_any_body_digest() -> None:
    assert build_fingerprint(PAYLOAD, None) == HASH
    assert build_fingerprint(PAYLOAD, "p123") == f"{HASH}:p123"


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("aa:p1", "bb:p1", True),
        ("aa:p1", "aa:p2", False),
        ("aa:r1", "bb:r1", True),
        ("aa:r1", "aa:r2", False),
        ("aa:h1", "bb:h1", True),
    ],
)
def test_similar_messages_are_compared_by_what_was_sent(first: str, second: str, expected: bool) -> None:
    assert has_same_body_format(first, second)
    assert is_same_payload(first, second) is expected


@pytest.mark.parametrize(
    ("first_body", "second_body"), [("", ""), (":p1", ""), (":h1", ""), (":p1", ":r1"), (":h1", ":p1"), (":h1", ":h2")]
)
def test_other_dispatches_are_compared_by_their_stored_arguments(first_body: str, second_body: str) -> None:
    for left, right in [(first_body, second_body), (second_body, first_body)]:
        assert not has_same_body_format(f"aa{left}", f"aa{right}")
        assert is_same_payload(f"aa{left}", f"aa{right}")
        assert not is_same_payload(f"aa{left}", f"bb{right}")
