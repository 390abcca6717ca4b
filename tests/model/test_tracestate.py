"""The `actorjobs` member of a run's W3C `tracestate`."""

from __future__ import annotations

from actorjobs._model.tracestate import Member, other_members, read_member, with_member

LINK = Member("link")


def test_member_is_written_as_its_relation_followed_by_its_links() -> None:
    member = Member("none", {"replay_of": "00-a-b-01", "after": "00-c-d-01"})
    text = "actorjobs=none;replay_of:00-a-b-01;after:00-c-d-01"
    assert with_member(None, member) == text
    assert read_member(text) == member


def test_default_relation_is_written_as_parent() -> None:
    assert with_member(None, Member()) == "actorjobs=parent"


def test_member_is_found_among_those_of_other_vendors() -> None:
    assert read_member("not-actorjobs=none, actorjobs=link ,vendor=1") == LINK


def test_absent_member_is_empty() -> None:
    for tracestate in (None, "", "vendor=1", "vendor=actorjobs", "actorjobs2=link"):
        assert read_member(tracestate) == Member(None, {})


def test_invalid_values_are_tolerated() -> None:
    assert read_member("actorjobs=sibling;after:a:b;bare") == Member(None, {"after": "a:b", "bare": ""})
    assert read_member("actorjobs=link=1") == Member()
    assert read_member("actorjobs") == Member()


def test_other_members_are_preserved() -> None:
    assert other_members("a=1, b=2") == "a=1, b=2"
    assert other_members("a=1, actorjobs=link;x:y=z, actorjobs2=3") == "a=1,actorjobs2=3"
    for tracestate in (None, "", "actorjobs=link"):
        assert other_members(tracestate) is None


def test_new_member_replaces_the_old_one_and_comes_first() -> None:
    assert with_member("a=1,actorjobs=none,b=2", LINK) == "actorjobs=link,a=1,b=2"


def test_members_after_the_first_32_are_dropped() -> None:
    others = [f"v{number}=1" for number in range(32)]
    assert with_member(",".join(others), LINK).split(",") == ["actorjobs=link", *others[:31]]


def test_members_after_the_first_512_characters_are_dropped() -> None:
    full = "actorjobs=link,a=1,b=".ljust(512, "x")
    assert with_member(full, LINK) == full
    assert with_member(f"{full}x,c=3", LINK) == "actorjobs=link,a=1"
