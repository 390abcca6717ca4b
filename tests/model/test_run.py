"""The value types for runs and envelopes, and the formats of their IDs."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import reduce
from operator import or_
from random import Random
from types import SimpleNamespace
from typing import Any
from uuid import RFC_4122, UUID

import pytest
from pydantic import ValidationError

from actorjobs._model.run import (
    Accepted,
    After,
    BatchInfo,
    BatchState,
    Envelope,
    ErrorInfo,
    ExactJobs,
    Frame,
    InputField,
    ReceivedEnvelope,
    accepted_at,
    as_names,
    callback_batch_id,
    describe_state,
    expand_jobs,
    has_exclusive_key,
    is_run_id,
    is_short_id,
    new_id,
    new_traceparent,
    only_name,
    parse_batch_id,
    parse_callback_kind,
    parse_span_id,
    parse_trace_id,
    progress_report,
    shorten_id,
    with_inherited_trace,
)
from actorjobs.errors import InvalidOption
from tests.model.support import NOON, RUN_ID, make_run

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
SPAN_ID = "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE_ID}-{SPAN_ID}-01"
PLACEHOLDER_TIME = datetime(9999, 1, 1, tzinfo=UTC)
NEW_YEAR_NANOSECONDS = 1_767_225_600 * 10**9
"""The start of 2026 as a Unix time."""


def make_envelope(**fields: Any) -> Envelope:
    return Envelope(job="charge", queue="default", **fields)


def set_time(monkeypatch: pytest.MonkeyPatch, nanoseconds: int) -> None:
    monkeypatch.setattr("actorjobs._support.platform.time_ns", lambda: nanoseconds)


def set_process_id(monkeypatch: pytest.MonkeyPatch, pid: int) -> None:
    monkeypatch.setattr("actorjobs._model.run.os", SimpleNamespace(getpid=lambda: pid))


# --- errors and runs -------------------------------------------------------------------------------------------------


def test_error_is_located_in_its_innermost_frame() -> None:
    frames = (
        Frame(file="shop/jobs.py", line=10, function="handle", first_line=8),
        Frame(file="shop/orders.py", line=31, function="confirm", first_line=29),
        Frame(file="shop/email.py", line=52, function="send", first_line=50),
    )
    assert ErrorInfo(name="OSError", message="", frames=frames).location == "shop/email.py:52"
    assert ErrorInfo(name="OSError", message="").location is None


@pytest.mark.parametrize(
    ("stack", "expected"),
    [
        ("Traceback\nshop.errors.Declined: no funds\n", "shop.errors.Declined"),
        ("Traceback\nshop.errors.Declined\nA note.", "shop.errors.Declined"),
        ("bank.Declined: first\ngateway.Declined: second\nshop.Declined: last", "shop.Declined"),
        ("    raise errors.Declined\nDeclined: no funds", "builtins.Declined"),
        ("shop.DeclinedTwice: no funds", "builtins.Declined"),
        ("", "builtins.Declined"),
    ],
)
def test_path_of_an_error_comes_from_its_last_exception_line(stack: str, expected: str) -> None:
    assert ErrorInfo(name="Declined", message="", stack=stack).path == expected


def test_name_of_an_error_is_not_interpreted_as_a_pattern() -> None:
    assert ErrorInfo(name="Failed[int]", message="", stack="shop.Failed[int]: no").path == "shop.Failed[int]"


def test_counters_start_at_zero_and_the_generation_at_one() -> None:
    run = make_run()
    assert (run.attempt, run.failures, run.lost_attempts, run.generation) == (0, 0, 0, 1)
    batch = BatchInfo(id=RUN_ID, name="import", state=BatchState.OPEN, created_at=NOON)
    assert (batch.done, batch.failed, batch.total) == (0, 0, 0)


@pytest.mark.parametrize("field", ["completed_at", "failed_at", "canceled_at", "expired_at"])
def test_run_in_any_terminal_state_is_finished_and_not_blocked(field: str) -> None:
    run = make_run(available_at=PLACEHOLDER_TIME, **{field: NOON})
    assert run.finished_at == NOON
    assert not run.is_blocked


def test_unfinished_run_is_blocked_if_it_is_due_in_the_year_9999() -> None:
    assert make_run().finished_at is None
    assert make_run(available_at=PLACEHOLDER_TIME).is_blocked
    assert not make_run(available_at=PLACEHOLDER_TIME - timedelta.resolution).is_blocked


def test_progress_report_names_its_run_and_job() -> None:
    identity = {"run_id": RUN_ID, "job": "charge"}
    assert progress_report(make_run()) is None
    assert progress_report(make_run(progress={})) == identity
    assert progress_report(make_run(progress={"done": 3, "job": "other", "run_id": "other"})) == {"done": 3, **identity}


def test_state_is_described_by_a_verb_phrase() -> None:
    assert describe_state("failed") == "has failed"
    assert describe_state("deleted") == "was deleted"
    assert describe_state("open") == "is open"


# --- envelopes -------------------------------------------------------------------------------------------------------


def test_envelope_defaults() -> None:
    assert make_envelope(id=RUN_ID).model_dump(exclude_none=True) == {
        "v": 1,
        "id": RUN_ID,
        "job": "charge",
        "version": 1,
        "queue": "default",
        "constructor_args": {},
        "attempt": 0,
        "max_attempts": 5,
        "after": (),
        "priority": 4,
        "tags": (),
        "meta": {},
        "partition_key": "",
    }


def test_each_envelope_gets_a_new_id() -> None:
    assert is_run_id(make_envelope().id)
    assert make_envelope().id != make_envelope().id


def test_envelopes_and_dependencies_are_immutable_and_reject_unknown_fields() -> None:
    for model in (make_envelope(), After(id=RUN_ID)):
        with pytest.raises(ValidationError, match="frozen_instance"):
            model.id = "other"
        with pytest.raises(ValidationError, match="extra_forbidden"):
            type(model).model_validate({**model.model_dump(), "unknown": 1})


def test_due_time_of_an_envelope_needs_a_time_zone() -> None:
    with pytest.raises(ValidationError, match="timezone_aware"):
        make_envelope(run_at=NOON.replace(tzinfo=None))


@pytest.mark.parametrize(("tenant", "expected"), [(None, None), (0, "0"), (UUID(RUN_ID), RUN_ID)])
def test_tenant_becomes_a_string_in_a_new_or_copied_envelope(tenant: object, expected: str | None) -> None:
    assert make_envelope(tenant=tenant).tenant == expected
    assert make_envelope(tenant="acme").model_copy(update={"tenant": tenant}).tenant == expected


def test_copy_rejects_an_invalid_tenant() -> None:
    with pytest.raises(InvalidOption, match="Expected tenant to be"):
        make_envelope().model_copy(update={"tenant": 1.5})


def test_copy_converts_enum_members_to_plain_strings() -> None:
    class Queue(StrEnum):
        BILLING = "billing"

    copy = make_envelope().model_copy(update={"queue": Queue.BILLING, "tenant": 42, "priority": 9})
    assert (copy.queue, copy.tenant, copy.priority) == ("billing", "42", 9)
    assert type(copy.queue) is str


def test_only_a_deep_copy_has_its_own_payload() -> None:
    envelope = make_envelope(payload={"items": [1]})
    assert envelope.model_copy().payload is envelope.payload
    assert envelope.model_copy(deep=True).payload is not envelope.payload
    assert envelope.model_copy(deep=True) == envelope


def test_body_digest_is_neither_serialized_nor_shown() -> None:
    envelope = ReceivedEnvelope(id=RUN_ID, job="charge", queue="default", body_digest="p123")
    assert envelope.model_dump() == make_envelope(id=RUN_ID).model_dump()
    assert "body_digest" not in repr(envelope)


def test_idempotency_keys_and_unique_rules_are_exclusive_keys() -> None:
    assert has_exclusive_key(make_envelope(idempotency_key="order-1"))
    assert has_exclusive_key(make_envelope(unique={}))
    assert not has_exclusive_key(make_envelope(work_key="inherited"))


def test_existing_run_is_not_replaced_by_default() -> None:
    assert not Accepted(run_id=RUN_ID, existing=True).replaced


@pytest.mark.parametrize(("text", "takes_object"), [("order", False), ("*order", True)])
def test_stored_form_of_an_input_field(text: str, takes_object: bool) -> None:
    field = InputField("order", takes_object)
    assert str(field) == text
    assert InputField.parse(text) == field


def test_stored_form_of_a_batch_callback() -> None:
    callback = callback_batch_id("then", RUN_ID)
    assert callback == f"then:{RUN_ID}"
    assert (parse_callback_kind(callback), parse_batch_id(callback)) == ("then", RUN_ID)
    assert (parse_callback_kind(RUN_ID), parse_batch_id(RUN_ID)) == ("", RUN_ID)


# --- filters ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("criterion", "names", "only"),
    [
        (None, (), None),
        ((), (), None),
        ("", ("",), ""),
        ("email", ("email",), "email"),
        (("email",), ("email",), "email"),
        (("email", "sms"), ("email", "sms"), None),
    ],
)
def test_criterion_has_any_number_of_names(
    criterion: str | tuple[str, ...] | None, names: tuple[str, ...], only: str | None
) -> None:
    assert as_names(criterion) == names
    assert only_name(criterion) == only


def test_trailing_asterisk_makes_a_job_name_a_prefix() -> None:
    assert expand_jobs(("sms", "email*", "a*b", "sms", "*")) == (("sms", "a*b"), ("email", ""))
    assert expand_jobs("email*") == ((), ("email",))
    assert expand_jobs(None) == ((), ())


def test_exact_jobs_match_no_prefixes() -> None:
    assert expand_jobs(ExactJobs(["sms", "email*"])) == (("sms", "email*"), ())


# --- traces ----------------------------------------------------------------------------------------------------------


def test_trace_id_is_read_only_from_a_complete_traceparent() -> None:
    assert parse_trace_id(TRACEPARENT) == TRACE_ID
    assert parse_trace_id(f"{TRACEPARENT}-future") == TRACE_ID
    assert parse_trace_id(TRACEPARENT[:-1]) is None
    assert make_envelope(traceparent=TRACEPARENT).trace_id == TRACE_ID
    assert make_envelope().trace_id is None


def test_placeholder_traceparent_names_no_span() -> None:
    assert new_traceparent(TRACE_ID) == f"00-{TRACE_ID}-ffffffffffffffff-01"
    assert parse_span_id(new_traceparent(TRACE_ID)) is None
    assert parse_span_id(None) is None
    assert parse_span_id(TRACEPARENT) == SPAN_ID


def test_new_trace_id_has_128_random_bits() -> None:
    traceparents = {new_traceparent() for _ in range(100)}
    assert len(traceparents) == 100
    assert all(re.fullmatch(r"00-[0-9a-f]{32}-f{16}-01", traceparent) for traceparent in traceparents)
    assert reduce(or_, (int(traceparent[3:35], 16) for traceparent in traceparents)) == 2**128 - 1


def test_new_trace_id_is_never_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._model.run.Random", lambda: SimpleNamespace(getrandbits=lambda _: 0))
    set_process_id(monkeypatch, -1)
    assert parse_trace_id(new_traceparent()) == "0" * 31 + "1"


def test_inherited_trace_is_not_marked_as_explicit() -> None:
    envelope = make_envelope()
    traced = with_inherited_trace(envelope, TRACEPARENT)
    assert traced.traceparent == TRACEPARENT
    assert traced.model_fields_set == {"job", "queue"}
    assert envelope.traceparent is None


# --- IDs -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("nanoseconds", "fraction"), [(0, "000"), (245, "001"), (500_000, "800"), (999_999, "fff")])
def test_id_starts_with_its_time_in_milliseconds_and_a_fraction(
    monkeypatch: pytest.MonkeyPatch, nanoseconds: int, fraction: str
) -> None:
    set_time(monkeypatch, NEW_YEAR_NANOSECONDS + 125_000_000 + nanoseconds)
    run_id = new_id()
    assert run_id.startswith(f"019b76da-a87d-7{fraction}-")
    assert accepted_at(run_id) == datetime(2026, 1, 1, microsecond=125_000, tzinfo=UTC)


def test_id_is_a_version_7_uuid_with_62_random_bits() -> None:
    run_ids = {new_id() for _ in range(100)}
    assert len(run_ids) == 100
    assert all(is_run_id(run_id) for run_id in run_ids)
    uuids = [UUID(run_id) for run_id in run_ids]
    assert {(uuid.variant, uuid.version) for uuid in uuids} == {(RFC_4122, 7)}
    assert reduce(or_, (uuid.int % 2**62 for uuid in uuids)) == 2**62 - 1


def test_forked_process_seeds_its_own_generator(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a fixed seed, a new generator is recognizable because it repeats the first ID."""
    monkeypatch.setattr("actorjobs._model.run.Random", lambda: Random(0))
    set_time(monkeypatch, NEW_YEAR_NANOSECONDS)
    set_process_id(monkeypatch, -2)
    first = new_id()
    assert new_id() != first
    set_process_id(monkeypatch, -3)
    assert new_id() == first


def test_run_id_is_a_whole_lowercase_uuid() -> None:
    assert is_run_id(RUN_ID)
    for text in ("", RUN_ID.upper(), RUN_ID[:-1], f"{RUN_ID}0", f"{RUN_ID}\n", f" {RUN_ID}", RUN_ID.replace("-", "")):
        assert not is_run_id(text)


def test_short_id_is_the_first_four_groups() -> None:
    assert shorten_id(RUN_ID) == "019b76da-a800-7000-8000"
    assert is_short_id("019b76da-a800-7000-8000")
    assert not is_short_id("019b76da-a800-7000")
    assert not is_short_id(RUN_ID)


def test_new_batch_has_no_runs() -> None:
    batch = BatchInfo(id=RUN_ID, name="import", state=BatchState.OPEN, created_at=NOON)
    assert (batch.done, batch.failed, batch.total) == (0, 0, 0)
