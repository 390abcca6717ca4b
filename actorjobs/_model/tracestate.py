"""The member `actorjobs` in the W3C `tracestate` of a run. It says how the spans of attempts relate to the dispatch.

    actorjobs=link;replay_of:00-<trace id>-<span id>-01

The relation comes first, then further links by kind. Members of other vendors are kept.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias, cast, get_args

Relation: TypeAlias = Literal["parent", "link", "none"]
"""`parent`: attempts are children of the dispatch, in its trace. `link`: each attempt has its own trace, linked to the
dispatch. `none`: each attempt has its own trace, without a link."""

_KEY: Final = "actorjobs"
_MOST_MEMBERS: Final = 32
_LONGEST: Final = 512
"""The most members and characters of a `tracestate` (W3C Trace Context, 3.3.1)."""


@dataclass(frozen=True, slots=True)
class Member:
    """The content of our member. `links` maps a kind of link to a `traceparent`."""

    relation: Relation | None = None
    links: Mapping[str, str] = field(default_factory=dict[str, str])


_EMPTY: Final = Member()


def read_member(tracestate: str | None) -> Member:
    """Our member, or an empty one. Invalid parts are ignored: the text may come from anywhere."""
    if not tracestate or _KEY not in tracestate:
        return _EMPTY
    for member in tracestate.split(","):
        key, _, value = member.strip().partition("=")
        if key == _KEY:
            relation, *links = value.split(";")
            known = relation if relation in get_args(Relation) else None
            return Member(cast("Relation | None", known), dict(_pair(link) for link in links))
    return _EMPTY


def other_members(tracestate: str | None) -> str | None:
    """The `tracestate` without our member; None if nothing is left."""
    if not tracestate or _KEY not in tracestate:
        return tracestate or None
    members = (member.strip() for member in tracestate.split(","))
    return ",".join(member for member in members if member.partition("=")[0] != _KEY) or None


def with_member(tracestate: str | None, member: Member) -> str:
    """The `tracestate` with our member first. Members beyond the limits are cut off at the end."""
    value = ";".join([member.relation or "parent", *(f"{kind}:{to}" for kind, to in member.links.items())])
    members = [f"{_KEY}={value}"]
    length = len(members[0])
    for other in (other_members(tracestate) or "").split(","):
        length += len(other) + 1
        if other and len(members) < _MOST_MEMBERS and length <= _LONGEST:
            members.append(other)
    return ",".join(members)


def _pair(text: str) -> tuple[str, str]:
    kind, _, to = text.partition(":")
    return kind, to
