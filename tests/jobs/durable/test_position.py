"""The conclusions that a dry run draws from the entries that it reaches."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest

from actorjobs._jobs.durable.branches import Branch
from actorjobs._jobs.durable.position import MAX_SKIPPED, Course, Position, UnreachedEntries, _DryRunEnded
from actorjobs._model.durable import Entry
from tests.jobs.durable.support import build_done

DONE = build_done("done", 2)
PENDING = Entry("pending", "sleep", seq=3)


def start(*entries: Entry) -> tuple[Position, Branch]:
    position = Position(Mock())
    position.reset(entries)
    return position, Branch(Mock())


def test_entries_of_concurrent_branches_are_not_in_sequence() -> None:
    paths = ["", "1.0/", "1.1/", "2.0/", "1.0/1.0/"]
    entries = UnreachedEntries(Entry(path, "step", branch=path) for path in paths)

    def find(*, has_stable_path: bool) -> set[str]:
        return {
            entry.name for entry in entries.in_sequence_with(Branch(Mock(), "1.0/", has_stable_path=has_stable_path))
        }

    assert find(has_stable_path=True) == {"", "1.0/", "2.0/", "1.0/1.0/"}
    assert find(has_stable_path=False) == {"", "1.0/"}
    assert [entries.discard("2.0/"), entries.discard("2.0/")] == [True, False]
    assert find(has_stable_path=True) == {"", "1.0/", "1.0/1.0/"}


@pytest.mark.parametrize(
    ("entry", "last_seq", "pending_seq", "before", "course"),
    [
        (DONE, 1, None, math.inf, Course.SKIP),
        (DONE, 2, None, math.inf, Course.RUN),
        (DONE, 1, 3, math.inf, Course.SKIP),
        (DONE, 1, 2, math.inf, Course.RUN),
        (PENDING, 9, None, math.inf, Course.SKIP),
        (DONE, 9, None, 3, Course.SKIP),
        (DONE, 1, None, 2, Course.RUN),
    ],
)
def test_dry_run_starts_only_if_an_entry_may_be_ahead(
    entry: Entry, last_seq: int, pending_seq: int | None, before: float, course: Course
) -> None:
    position, branch = start(entry)
    branch.last_seq = last_seq
    pending = None if pending_seq is None else Entry("added", "step", seq=pending_seq)
    assert position.locate("added", branch, pending, before=before) is course
    assert position.is_dry_run is (course is Course.SKIP)


@pytest.mark.parametrize(
    ("entries", "reached", "error", "course", "unplaced", "is_short"),
    [
        ([DONE], True, None, Course.PASS, None, True),
        ([DONE, PENDING], False, None, Course.RUN, None, False),
        ([DONE, PENDING], False, KeyError(), Course.RUN, None, False),
        ([DONE, PENDING], False, TypeError(), Course.PASS, None, True),
        ([DONE], False, ValueError(), Course.RUN, "added", True),
        ([PENDING], False, ValueError(), Course.RUN, "added", True),
    ],
)
def test_dry_run_decides_whether_an_operation_was_added(
    entries: list[Entry], reached: bool, error: Exception | None, course: Course, unplaced: str | None, is_short: bool
) -> None:
    position, branch = start(*entries)
    position.locate("added", branch, None, before=math.inf)
    if reached:
        position.reach(DONE, Branch(Mock(), "1.0/", parent=branch), before=math.inf)
    position.finish_dry_run(error)
    position.reset(entries)
    assert position.locate("added", Branch(Mock()), None, before=math.inf) is course
    assert (position.unplaced, position.is_short) == (unplaced, is_short)


def test_dry_run_of_a_loop_ends_and_ignores_what_cleanup_code_reaches() -> None:
    position, branch = start(DONE)
    for number in range(MAX_SKIPPED):
        position.locate(str(number), branch, None, before=math.inf)
    with pytest.raises(_DryRunEnded):
        position.locate("last", branch, None, before=math.inf)
    position.reach(DONE, branch, before=math.inf)
    position.finish_dry_run(None)
    position.reset([DONE])
    assert (position.locate("0", branch, None, before=math.inf), position.unplaced) == (Course.RUN, None)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (DONE, False),
        (PENDING, True),
        (PENDING._replace(seq=4), False),
        (PENDING._replace(kind="compensation"), False),
        (build_done("wait", 1, "wait"), True),
        (build_done("wait", 1, "wait", source="m"), False),
    ],
)
def test_stop_is_an_unsuccessful_entry_before_the_compensation(entry: Entry, expected: bool) -> None:
    position, branch = start(build_done("first", 0), entry)
    assert position.has_stop_ahead(branch, 4) is expected


def test_nothing_is_bypassed_again_once_the_run_has_continued() -> None:
    position, _ = start()
    position.revoke_bypasses()
    assert (position.bypass("sleep"), position.bypassed, position.is_dry_run) == (True, {"sleep"}, False)
    position.revoke_bypasses()
    assert position.is_dry_run
    position.finish_dry_run(None)
    position.reset([])
    assert (position.bypass("sleep"), position.bypassed, position.unplaced) == (False, set(), None)
