"""The stored forms of unique digests, batch keys, and callback keys, which all releases share."""

import pytest

from actorjobs._model.batch_key import BatchKey
from actorjobs._model.callback_key import build_callback_key, is_callback_key
from actorjobs._model.run import new_id
from actorjobs._model.unique_digest import DigestKind, UniqueDigest

HASH = "0a" * 20
RUN_ID = "019b76da-a800-7000-8000-000000000001"


@pytest.mark.parametrize(
    ("suffix", "digest"),
    [
        ("w", UniqueDigest(HASH, DigestKind.ACTIVE)),
        ("p", UniqueDigest(HASH, DigestKind.PERIOD)),
        ("p.0", UniqueDigest(HASH, DigestKind.PERIOD, "0")),
        ("q", UniqueDigest(HASH, DigestKind.QUEUED)),
        (f"t{RUN_ID}", UniqueDigest(HASH, DigestKind.DEFERRED + RUN_ID)),
        (RUN_ID, UniqueDigest(HASH, RUN_ID)),
    ],
)
def test_unique_digest(suffix: str, digest: UniqueDigest) -> None:
    assert str(digest) == HASH + suffix
    assert UniqueDigest.parse(HASH + suffix) == digest


def test_batch_key() -> None:
    key = BatchKey(RUN_ID, "1:abc")
    assert str(key) == f"{RUN_ID}:1:abc"
    assert BatchKey.parse(str(key)) == key
    assert BatchKey.find_owner(str(key)) == RUN_ID
    assert BatchKey.find_owner("import:2026") is None


def test_bounds_contain_only_the_keys_of_their_runs() -> None:
    owners = sorted(new_id() for _ in range(4))
    low, high = BatchKey.bounds(owners[2], owners[1])
    assert [low <= str(BatchKey(owner, "f")) <= high for owner in owners] == [False, True, True, False]


def test_bounds_span_every_suffix_from_the_lowest_to_the_highest_owner() -> None:
    assert BatchKey.bounds("b", "c", "a") == ("a:", "c:~")


def test_owner_of_a_batch_is_the_run_id_that_its_key_starts_with() -> None:
    assert BatchKey.find_owner(RUN_ID) == RUN_ID
    assert BatchKey.find_owner(f"{RUN_ID}/chosen-by-the-application") == RUN_ID
    assert BatchKey.find_owner(f"import:{RUN_ID}") is None
    assert BatchKey.find_owner(None) is None


def test_callback_key_names_the_run_and_its_attempt() -> None:
    assert build_callback_key(RUN_ID, 3) == f"on_failure({RUN_ID}:3)"


def test_callback_key_is_recognized_by_its_prefix() -> None:
    assert is_callback_key(build_callback_key(RUN_ID, 3))
    for key in (None, "", "on_failure", "my_on_failure(1)"):
        assert not is_callback_key(key)
