"""The stored forms of unique digests and batch keys, which workers of different releases share."""

import pytest

from actorjobs._model.batch_key import BatchKey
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
