"""The rules for writing a run's stream again, and for reading its entries."""

from __future__ import annotations

import json
from collections.abc import Iterable

import pytest

from actorjobs._model import streams
from actorjobs._model.streams import (
    Offset,
    Record,
    Segment,
    Source,
    Stream,
    StreamEntry,
    digest_checkpoint,
    join_fields,
    join_text,
    parse_after,
    without_retracted,
)
from actorjobs.errors import InvalidOption, StreamFull

HANDLER = Source()
STEP = Source("step")
LEFT = Source(branch="0.0/")
RIGHT = Source(branch="0.1/")


def write(stream: Stream, source: Source, *values: object) -> None:
    for value in values:
        stream.write(source, json.dumps(value))


def stored(*writes: tuple[Source, object]) -> Stream:
    """Return the stream that an attempt loads after an earlier attempt made these writes."""
    stream = Stream()
    for source, value in writes:
        write(stream, source, value)
    return Stream(stream.take())


def take_entries(stream: Stream) -> list[StreamEntry]:
    return [entry for segment in stream.take() for entry in segment.entries()]


def decode(records: Iterable[Record]) -> list[object]:
    return [json.loads(record.text or "") for record in records]


def reset(number: int, step: str | None, *, keep_through: int) -> StreamEntry:
    return StreamEntry(number, step, None, is_reset=True, keep_through=keep_through)


# --- segments --------------------------------------------------------------------------------------------------------


def test_size_of_a_record_is_the_utf8_length_of_its_step_and_value() -> None:
    assert Record("é", "0.0/", '"ü"').size == 6
    assert Record(None, "", "1").size == 1
    assert Record("step").size == 4


def test_entries_are_numbered_up_to_the_last_id_of_their_segment() -> None:
    segment = Segment(
        2, 7, [Record("step", "", '{"a":1}'), Record(None, "", "null"), Record("step", None, None, 4)], []
    )
    entries = [StreamEntry(5, "step", {"a": 1}), StreamEntry(6, None, None), reset(7, "step", keep_through=4)]
    assert segment.entries() == entries
    assert segment.entries(after=5) == entries[1:]


def test_each_change_is_taken_once_in_consecutive_segments() -> None:
    stream = Stream()
    assert stream.take() == []
    write(stream, HANDLER, 1)
    write(stream, STEP, 2)
    assert stream.take() == [Segment(1, 2, [Record(None, "", "1"), Record("step", "", "2")], [])]
    assert stream.take() == []
    write(stream, LEFT, 3)
    assert stream.take() == [Segment(2, 3, [Record(None, "0.0/", "3")], [])]


def test_loaded_stream_applies_its_resets_and_continues_its_numbering() -> None:
    first = Segment(1, 2, [Record("step", "", "1"), Record("step", "", "2")], [])
    second = Segment(2, 4, [Record(None, "", "3"), Record("step", keep_through=1)], [])
    stream = Stream([first, second])
    assert decode(stream.records) == [1, 3]
    write(stream, LEFT, 4)
    assert stream.take() == [Segment(3, 5, [Record(None, "0.0/", "4")], [])]


@pytest.mark.parametrize(("size", "lengths"), [(32 * 1024, [3, 3, 1]), (32 * 1024 + 1, [2, 2, 2, 1])])
def test_segment_ends_once_it_exceeds_64_kib(size: int, lengths: list[int]) -> None:
    stream = Stream()
    write(stream, HANDLER, *["x" * (size - len('""'))] * 7)
    stream.seal(HANDLER, "saved")
    segments = stream.take()
    assert [len(segment.records) for segment in segments] == lengths
    assert [segment.seq for segment in segments] == list(range(1, len(lengths) + 1))
    assert [entry.id for segment in segments for entry in segment.entries()] == [1, 2, 3, 4, 5, 6, 7]
    assert [offset for segment in segments for offset in segment.offsets] == [Offset(None, 7)]


# --- repeated writes -------------------------------------------------------------------------------------------------


def test_equal_values_of_one_call_are_all_kept() -> None:
    stream = Stream()
    write(stream, STEP, "a", "a")
    assert take_entries(stream) == [StreamEntry(1, "step", "a"), StreamEntry(2, "step", "a")]


def test_values_that_a_retry_repeats_are_dropped() -> None:
    stream = stored((STEP, "a"), (STEP, "b"))
    write(stream, STEP, "a", "b", "c")
    assert take_entries(stream) == [StreamEntry(3, "step", "c")]


def test_first_different_value_retracts_the_rest_of_its_step() -> None:
    stream = stored((STEP, "a"), (STEP, "b"), (HANDLER, "other"), (STEP, "c"))
    write(stream, STEP, "a", "x", "c")
    assert take_entries(stream) == [
        reset(5, "step", keep_through=1),
        StreamEntry(6, "step", "x"),
        StreamEntry(7, "step", "c"),
    ]
    assert decode(stream.records) == ["a", "other", "x", "c"]


def test_new_call_within_an_attempt_starts_over() -> None:
    stream = Stream()
    write(stream, STEP, "a", "b")
    stream.take()
    write(stream, Source("step", call=1), "a", "x")
    assert take_entries(stream) == [reset(3, "step", keep_through=1), StreamEntry(4, "step", "x")]


def test_branches_may_repeat_their_values_in_another_order() -> None:
    stream = stored((LEFT, "a"), (RIGHT, "x"), (LEFT, "b"))
    write(stream, RIGHT, "x")
    write(stream, LEFT, "a", "b")
    assert stream.take() == []


def test_reset_is_followed_by_the_values_that_it_retracts_from_other_branches() -> None:
    stream = stored((LEFT, "a"), (RIGHT, "x"), (LEFT, "b"), (HANDLER, "y"), (RIGHT, "z"))
    write(stream, LEFT, "a", "c")
    assert take_entries(stream) == [
        reset(6, None, keep_through=2),
        StreamEntry(7, None, "y"),
        StreamEntry(8, None, "z"),
        StreamEntry(9, None, "c"),
    ]
    assert decode(stream.records) == ["a", "x", "y", "z", "c"]


def test_sealing_retracts_only_what_the_source_has_not_repeated() -> None:
    stream = stored((STEP, "a"), (STEP, "b"), (LEFT, "c"))
    write(stream, LEFT, "c")
    stream.seal(LEFT)
    assert stream.take() == []
    write(stream, STEP, "a")
    stream.seal(STEP)
    assert take_entries(stream) == [reset(4, "step", keep_through=1)]


# --- checkpoints -----------------------------------------------------------------------------------------------------


def test_checkpoint_digest_is_stable_and_ignores_formatting() -> None:
    assert digest_checkpoint('{"b": 2, "a": 1}') == "43258cff783fe7036d8a4303"
    assert digest_checkpoint(None) == ""


@pytest.mark.parametrize(("checkpoint", "repeated"), [("", "abcd"), ("first", "bcd"), ("second", "d")])
def test_retry_resumes_after_the_values_of_the_checkpoint_that_was_stored(checkpoint: str, repeated: str) -> None:
    stream = Stream()
    write(stream, STEP, "a")
    stream.seal(STEP, "first")
    segments = stream.take()
    source = Source("step", checkpoint="first")
    write(stream, source, "b", "c")
    stream.seal(source, "second")
    write(stream, Source("step", checkpoint="second"), "d")
    segments += stream.take()
    assert [segment.offsets for segment in segments] == [[Offset("step", 1, "", 0)], [Offset("step", 3, "first", 1)]]

    retry = Stream(segments)
    write(retry, Source("step", checkpoint=checkpoint), *repeated, "e")
    assert retry.take() == [Segment(3, 5, [Record("step", "", '"e"')], [])]


def test_offset_is_stored_only_if_it_has_changed() -> None:
    stream = Stream()
    stream.seal(STEP, "first")
    assert stream.take() == []
    write(stream, STEP, "a")
    stream.take()
    stream.seal(Source("step", checkpoint="first"), "second")
    assert stream.take() == [Segment(2, 1, [], [Offset("step", 1, "first", 0)])]
    stream.seal(Source("step", checkpoint="second"), "third")
    assert stream.take() == []


def test_saving_the_same_checkpoint_again_moves_its_offset() -> None:
    stream = Stream()
    write(stream, STEP, "a")
    stream.seal(STEP, "saved")
    source = Source("step", checkpoint="saved")
    write(stream, source, "b")
    stream.seal(source, "saved")

    retry = Stream(stream.take())
    write(retry, source, "c")
    assert take_entries(retry) == [StreamEntry(3, "step", "c")]


# --- the end of a run, retries from a step, and replays --------------------------------------------------------------


def test_finishing_retracts_what_was_not_repeated_except_in_finished_steps() -> None:
    stream = stored(
        (HANDLER, "repeated"),
        (HANDLER, "stale"),
        (Source("finished"), "kept"),
        (Source("abandoned"), "stale"),
        (STEP, "repeated"),
        (STEP, "stale"),
        (LEFT, "stale"),
    )
    write(stream, HANDLER, "repeated")
    write(stream, STEP, "repeated")
    stream.finish("", finished_steps={"finished"})
    assert [(record.step, record.text) for record in stream.records] == [
        (None, '"repeated"'),
        ("finished", '"kept"'),
        ("step", '"repeated"'),
    ]


def test_finishing_keeps_the_values_before_the_checkpoint_of_the_handler() -> None:
    stream = Stream()
    write(stream, HANDLER, "a")
    stream.seal(HANDLER, "saved")
    write(stream, HANDLER, "b")

    retry = Stream(stream.take())
    retry.finish("saved", finished_steps=())
    assert take_entries(retry) == [reset(3, None, keep_through=1)]


def test_rewinding_retracts_the_steps_and_later_values_from_outside_of_steps() -> None:
    stream = stored((HANDLER, "a"), (Source("before"), "b"), (STEP, "c"), (Source("other"), "d"), (HANDLER, "e"))
    stream.rewind({"step"})
    assert take_entries(stream) == [reset(6, None, keep_through=4), reset(7, "step", keep_through=2)]
    assert decode(stream.records) == ["a", "b", "d"]


def test_values_of_an_earlier_generation_are_final() -> None:
    final = [Record("step", None, "1"), Record(None, None, "2")]
    stream = Stream([Segment(1, 2, final, [])])
    stream.rewind({"step"})
    assert stream.records == final
    stream.finish("", finished_steps=())
    write(stream, STEP, 1)
    assert take_entries(stream) == [StreamEntry(3, "step", 1)]


# --- limits ----------------------------------------------------------------------------------------------------------


def test_documented_limits() -> None:
    assert streams.MAX_VALUE_BYTES == 262_144
    assert streams.MAX_STREAM_BYTES == 16_777_216
    assert streams.MAX_STREAM_ENTRIES == 100_000


@pytest.mark.parametrize(("limit", "maximum"), [("MAX_STREAM_ENTRIES", 3), ("MAX_STREAM_BYTES", 15)])
def test_full_stream_accepts_only_repeated_values(monkeypatch: pytest.MonkeyPatch, limit: str, maximum: int) -> None:
    monkeypatch.setattr(streams, limit, maximum)
    stream = stored((STEP, 1), (STEP, 2), (STEP, 3))
    write(stream, STEP, 1)
    with pytest.raises(StreamFull, match="would make it 4 entries and 16 bytes"):
        write(stream, HANDLER, 4)
    with pytest.raises(StreamFull):
        write(stream, STEP, 4)
    write(stream, STEP, 2, 3)
    assert stream.take() == []


# --- reading ---------------------------------------------------------------------------------------------------------


def test_reset_retracts_only_the_later_values_of_its_step() -> None:
    entries = [
        StreamEntry(1, "step", "kept"),
        StreamEntry(2, "step", "retracted"),
        StreamEntry(3, None, "other"),
        reset(4, "step", keep_through=1),
        StreamEntry(5, "step", "new"),
    ]
    assert without_retracted(entries) == [entries[0], entries[2], entries[4]]


def test_text_is_joined_per_step_with_a_line_break_for_each_reset() -> None:
    entries = [
        StreamEntry(1, "step", "Hel"),
        StreamEntry(2, None, 1),
        StreamEntry(3, "step", {"a": 1}),
        StreamEntry(4, "step", "lo"),
        reset(5, "step", keep_through=0),
        StreamEntry(6, "step", "Hi"),
        StreamEntry(7, "only text", "a"),
    ]
    assert join_text(entries) == {"step": ["Hello\nHi", {"a": 1}], None: [1], "only text": ["a"]}


def test_fields_are_joined_if_several_values_have_a_string_at_their_path() -> None:
    values = [
        {"delta": "Hel", "parts": [{"text": "a"}, "x"], "count": 1, "role": "user"},
        "plain",
        "text",
        {"delta": "lo", "parts": [{"text": "b"}, "y"], "count": 2},
    ]
    assert join_fields(values) == {"delta": "Hello", "parts.0.text": "ab", "parts.1": "xy"}


def test_after_is_a_non_negative_integer_or_its_digits() -> None:
    assert [parse_after(after) for after in (None, "")] == [None, None]
    assert [parse_after(after) for after in (0, "0", 42, "42", "9" * 18)] == [0, 0, 42, 42, 10**18 - 1]


def test_any_other_after_is_rejected() -> None:
    for after in (-1, "-1", True, 1.0, " 1", "1e3", b"1", "\N{ARABIC-INDIC DIGIT FIVE}", "1" * 19):
        with pytest.raises(InvalidOption, match="Expected after to be a non-negative integer"):
            parse_after(after)
