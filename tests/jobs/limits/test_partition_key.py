"""The stored form of partition keys, which workers of different releases share."""

import pytest

from actorjobs._jobs.limits.partition_key import SEPARATOR, PartitionKey


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("9", PartitionKey()),
        ("0=", PartitionKey(priority=9, fairness_key="")),
        ("5=a=b|api|id=42", PartitionKey(4, "a=b", ("api", "id=42"))),
        ("9|id=1|\x02|api", PartitionKey(limit_keys=("id=1", "api"), ordered_by="id=1")),
        ("~9|id=1|\x02!", PartitionKey(limit_keys=("id=1",), ordered_by="id=1", holds_order=True, is_parked=True)),
        ("9|api|*#ab=#cd", PartitionKey(limit_keys=("api",), chunk_key="#ab=#cd")),
    ],
)
def test_stored_form(text: str, key: PartitionKey) -> None:
    stored = text.replace("|", SEPARATOR)
    assert key.format() == stored
    assert PartitionKey.parse(stored) == key


def test_long_key_fits_its_column_and_keeps_its_order_key() -> None:
    keys = tuple(f"limit{number}={'x' * 40}" for number in range(12))
    stored = PartitionKey(limit_keys=keys, ordered_by=keys[3]).format()
    assert len(stored) < 500
    assert PartitionKey.parse(stored).order_key == keys[3]
