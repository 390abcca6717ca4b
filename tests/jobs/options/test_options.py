"""Tests for normalizing and validating options."""

from __future__ import annotations

import math
from collections import UserDict
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from typing import Any

import pytest

from actorjobs._jobs.actor import Actor
from actorjobs._jobs.options.isolation import Process
from actorjobs._jobs.options.queue import Queue, check_concurrency
from actorjobs._jobs.options.spec import EnvelopeOptions, check_job_name, check_options, check_queue_name
from actorjobs._model.retry import Retry
from actorjobs.errors import InvalidOption

SECRET = "s3cr3t-hunter2"
EARLY = timezone(timedelta(hours=14))
LATE = timezone(-timedelta(hours=12))


class Session:
    def in_transaction(self) -> bool:
        return True


def error_message(**options: Any) -> str:
    with pytest.raises(InvalidOption) as raised:
        check_options(options)
    assert SECRET not in str(raised.value)
    assert raised.value.__cause__ is None
    return str(raised.value)


@pytest.mark.parametrize(
    ("name", "value", "checked"),
    [
        ("delay", 5, 5.0),
        ("delay", 0, 0.0),
        ("delay", timedelta(minutes=5), 300.0),
        ("delay", timedelta(days=365), 365 * 86400.0),
        ("run_at", datetime(2030, 1, 1, 2, tzinfo=timezone(timedelta(hours=2))), datetime(2030, 1, 1, tzinfo=UTC)),
        ("run_at", datetime(1999, 1, 1, tzinfo=UTC), datetime(1999, 1, 1, tzinfo=UTC)),
        ("queue", "e.mails_1-x", "e.mails_1-x"),
        ("priority", 0, 0),
        ("priority", 9, 9),
        ("idempotency_key", "w:42 ключ 😀", "w:42 ключ 😀"),
        ("idempotency_key", "k" * 255, "k" * 255),
        ("tenant", "acme", "acme"),
        ("tenant", "t" * 128, "t" * 128),
        ("retry", Retry(3), Retry(3)),
        ("timeout", timedelta(seconds=1), 1.0),
        ("expires_in", 0.5, 0.5),
        ("retention", timedelta(days=3650), 3650 * 86400.0),
        ("tags", ["b", "a", "b"], ("b", "a")),
        ("tags", {"b", "a"}, ("a", "b")),
        ("tags", (), ()),
        ("meta", {"a": datetime(2030, 1, 1, tzinfo=UTC)}, {"a": "2030-01-01T00:00:00+00:00"}),
        ("meta", UserDict({"a": (1, None)}), {"a": [1, None]}),
    ],
)
def test_valid_option_is_normalized(name: str, value: Any, checked: Any) -> None:
    result = check_options({name: value})[name]
    assert result == checked
    assert type(result) is type(checked)


def test_every_option_accepts_none() -> None:
    names = [*EnvelopeOptions.__annotations__, "tx"]
    assert check_options(dict.fromkeys(names)) == {}


def test_transaction_is_passed_through_unchanged() -> None:
    session = Session()
    assert check_options({"tx": session})["tx"] is session


def test_run_at_is_kept_in_utc() -> None:
    moment = check_options({"run_at": datetime(2030, 1, 1, 2, tzinfo=timezone(timedelta(hours=2)))})["run_at"]
    assert moment.tzinfo is UTC


BAD_DURATIONS: list[Any] = [
    -1, -0.0, math.nan, math.inf, -math.inf, 1e300, 10**400, True, False, "5", SECRET, b"5", [5], {}, object(),
    timedelta.max, timedelta.min, timedelta(microseconds=-1),
]  # fmt: skip


@pytest.mark.parametrize("value", [*BAD_DURATIONS, timedelta(days=365, seconds=1), 31_536_001])
def test_rejects_invalid_delay(value: Any) -> None:
    assert error_message(delay=value).startswith("Expected delay to be a number of seconds from 0 to 31,536,000")


@pytest.mark.parametrize("value", [*BAD_DURATIONS, 0, 0.0, timedelta(0)])
@pytest.mark.parametrize("name", ["timeout", "expires_in", "retention"])
def test_rejects_invalid_positive_duration(name: str, value: Any) -> None:
    assert error_message(**{name: value}).startswith(f"Expected {name} to be a number of seconds greater than 0")


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (datetime(2030, 1, 1), "must be timezone-aware"),  # noqa: DTZ001 - deliberately naive
        (datetime(1, 1, 1, tzinfo=EARLY), "years 1970 to 9998"),
        (datetime(1, 1, 1, tzinfo=UTC), "years 1970 to 9998"),
        (datetime(1969, 12, 31, tzinfo=UTC), "years 1970 to 9998"),
        (datetime(9999, 12, 31, 23, 59, 59, tzinfo=LATE), "years 1970 to 9998"),
        (datetime(9999, 1, 1, tzinfo=UTC), "years 1970 to 9998"),
        (datetime(2030, 1, 1, tzinfo=UTC).date(), "must be a datetime"),
        ("2030-01-01T00:00:00Z", "must be a datetime"),
        (1_900_000_000, "must be a datetime"),
        (True, "must be a datetime"),
        (SECRET, "must be a datetime"),
    ],
)
def test_rejects_invalid_run_at(value: Any, message: str) -> None:
    assert message in error_message(run_at=value)


def test_delay_and_run_at_exclude_each_other() -> None:
    later = datetime(2030, 1, 1, tzinfo=UTC)
    assert "Use only one of them" in error_message(delay=1, run_at=later)
    with pytest.raises(InvalidOption, match="Use only one of them"):
        check_options({"delay": 1}, {"run_at": later})
    assert check_options({"delay": None}, {"run_at": later}) == {"run_at": later}


@pytest.mark.parametrize("value", [-1, 10, 300, True, "high", 4.0, math.nan, 10**30, SECRET])
def test_rejects_invalid_priority(value: Any) -> None:
    assert "Expected priority to be an integer from 0 to 9" in error_message(priority=value)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("", "1 to 255 characters, got 0"),
        (SECRET * 1_000, "1 to 255 characters, got 14000"),
        (SECRET + "\x00", "control characters"),
        (SECRET + "\n", "control characters"),
        ("\x7f", "control characters"),
        ("\x85", "control characters"),
        ("\ud800", "lone surrogates"),
        ("\u2028", "line separators"),
        (5, "to be a string"),
        (b"k", "to be a string"),
        (True, "to be a string"),
    ],
)
def test_rejects_invalid_idempotency_key(value: Any, message: str) -> None:
    assert message in error_message(idempotency_key=value)


@pytest.mark.parametrize("value", ["", SECRET * 10, "t" * 129, "a\x00", "a\r", "\ud800", 5.0, b"t", object()])
def test_rejects_invalid_tenant(value: Any) -> None:
    assert error_message(tenant=value).startswith("Expected tenant to ")


@pytest.mark.parametrize("value", [3, "3", {"attempts": 3}, Retry, True])
def test_rejects_invalid_retry(value: Any) -> None:
    assert "retry must be a Retry, as in" in error_message(retry=value)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("signup", "a list of strings"),
        (SECRET, "a list of strings"),
        (5, "a list of strings"),
        ({"a": 1}, "a list of strings"),
        ([SECRET * 5], "1 to 64 characters"),
        ([""], "1 to 64 characters"),
        (["a\n"], "control characters"),
        ([5], "to be a string"),
        ({"a", 5}, "to be a string"),
        ([None], "to be a string"),
        ([f"t{n}" for n in range(21)], "at most 20 tags, got 21"),
    ],
)
def test_rejects_invalid_tags(value: Any, message: str) -> None:
    assert message in error_message(tags=value)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([], "must be a JSON object"),
        ("{}", "must be a JSON object"),
        (SECRET, "must be a JSON object"),
        ({"a": math.nan}, "meta.a is NaN"),
        ({"a": {SECRET}}, "meta.a is of type set, which cannot"),
        ({1: 2}, "has a key of type int"),
        ({"a": SECRET + "\x00"}, "meta.a contains a NUL"),
        ({"a": SECRET * 1_200}, "Expected meta to be at most 16,384 bytes as JSON, got 16,808."),
    ],
)
def test_rejects_invalid_meta(value: Any, message: str) -> None:
    assert message in error_message(meta=value)


@pytest.mark.parametrize("value", ["nonsense", 5, object(), SECRET])
def test_rejects_invalid_transaction(value: Any) -> None:
    assert "tx must be a SQLAlchemy" in error_message(tx=value)


@pytest.mark.parametrize(
    ("name", "nearest"),
    [("dely", "delay"), ("timout", "timeout"), ("idempotencykey", "idempotency_key"), ("qeue", "queue")],
)
def test_an_unknown_option_suggests_the_nearest(name: str, nearest: str) -> None:
    assert error_message(**{name: SECRET}) == f"Unknown option '{name}'. Did you mean '{nearest}'?"


def test_unknown_option_without_a_close_match_lists_valid_options() -> None:
    message = error_message(zzzzz=1)
    assert message.startswith(
        "Unknown option 'zzzzz'. Valid options: after, delay, expires_in, idempotency_key, meta, "
    )


INVALID_QUEUE_NAMES: list[Any] = [
    "", "a" * 101, "a" * 256, "a/b", "a#b", "a b", "a\n", "\na", "A", "é", "😀", "-a", ".a", "_a", "a:b", "a*b",
    "amq.x", "amq.gen-1", 5, None, b"a", True,
]  # fmt: skip


@pytest.mark.parametrize("name", INVALID_QUEUE_NAMES)
def test_rejects_invalid_queue_name(name: Any) -> None:
    with pytest.raises(InvalidOption, match="A queue name must"):
        check_queue_name(name)
    if name is not None:
        assert "A queue name must" in error_message(queue=name)


@pytest.mark.parametrize("name", ["a", "0", "emails", "amqp.x", "a" * 100, "a.b_c-d"])
def test_accepts_valid_queue_name(name: str) -> None:
    assert check_queue_name(name) == name


@pytest.mark.parametrize(
    "name",
    [
        "", "a" * 129, "__init__", "_x", ":a", "a b", "a/b", "mail:Welcome", "a\n", "a\x00", "é:a", "a;b", "a$",
        5, None, True, b"a", [],
    ],
)  # fmt: skip
def test_rejects_invalid_job_name(name: Any) -> None:
    with pytest.raises(InvalidOption, match="A job name must"):
        check_job_name(name)


@pytest.mark.parametrize("name", ["a", "mail:welcome", "os.system", "0", "a" * 128, "a.b_c-d:e"])
def test_accepts_valid_job_name(name: str) -> None:
    assert check_job_name(name) == name


def test_name_in_an_error_is_truncated_and_escaped() -> None:
    with pytest.raises(InvalidOption) as raised:
        check_job_name("Ключ\n" * 100)
    message = str(raised.value)
    assert message.isascii()
    assert "\n" not in message
    assert len(message) < 400


@pytest.mark.parametrize("value", [0, -1, 10_001, 10**9, True, "10", 2.5, math.nan, None])
def test_rejects_invalid_concurrency(value: Any) -> None:
    with pytest.raises(InvalidOption, match="Expected concurrency to be an integer from 1 to 10,000"):
        Queue(concurrency=value)
    with pytest.raises(InvalidOption, match="concurrency"):
        check_concurrency(value)


def test_queues_compare_by_value() -> None:
    assert Queue() == Queue(concurrency=10)
    assert (Queue(1).concurrency, Queue(10_000).concurrency) == (1, 10_000)


def test_process_start_method_cannot_force_a_fork() -> None:
    with pytest.raises(InvalidOption, match="Expected start_method to be 'auto' or 'spawn'"):
        Process(start_method="fork")  # type: ignore[arg-type]


def test_process_memory_limit_has_a_minimum() -> None:
    assert Process(memory=256 * 1024 * 1024).memory == 256 * 1024 * 1024
    with pytest.raises(InvalidOption, match=r"from 268,435,456 to .*\. A child process uses about 160 MB"):
        Process(memory=256 * 1024 * 1024 - 1)


def test_invalid_actor_error_says_where_settings_belong() -> None:
    actor: Any = partial(Actor)
    with pytest.raises(InvalidOption, match=r"got a value of type partial\. .* in a subclass, or .* from self\.app"):
        Queue(actor=actor)
