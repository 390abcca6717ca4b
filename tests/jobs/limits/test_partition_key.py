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
        ("9|job@a|job@a/x=1|/y=2|job@b/x=3", PartitionKey(limit_keys=("job@a", "job@a/x=1", "job@a/y=2", "job@b/x=3"))),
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


@pytest.mark.parametrize("count", range(1, 9))
def test_caps_stay_whole_and_change_no_other_key(count: int) -> None:
    caps = tuple(f"{name}={'c' * 40}" for name in ("tenant", "queue", "job"))
    declared = ("job@a/none=", "job@a/short=7", *(f"job@a/field{number}={'x' * 40}" for number in range(count)))
    key = PartitionKey(fairness_key="f" * 40, limit_keys=declared, weighted=((declared[-1], "#cost"),), is_parked=True)
    plain = PartitionKey.parse(key.format())
    stored = key._replace(limit_keys=caps + declared).format()
    assert len(stored) <= 500
    assert PartitionKey.parse(stored) == plain._replace(limit_keys=caps + plain.limit_keys)
    assert plain.limit_keys[:2] == declared[:2]
    assert plain.weighted == ((plain.limit_keys[-1], "#cost"),)


def test_end_of_a_key_is_past_its_partitions() -> None:
    keys = ("job@a/x=1", "job@a/y=2", "job@a/z=3")
    key = PartitionKey(limit_keys=keys, weighted=((keys[1], "#cost"),), chunk_key="#ab=#cd")
    next_value = key._replace(limit_keys=(keys[0], "job@a/y=20"))
    assert key.format() < key.end_of(keys[1]) < next_value.format()
