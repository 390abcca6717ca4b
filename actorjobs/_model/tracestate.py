"""Read and write the `actorjobs` member of a run's W3C `tracestate`.

The member records how the spans of attempts relate to the dispatch span:

    actorjobs=link;replay_of:00-<trace ID>-<span ID>-01

The relation comes first, followed by additional span links as `kind:traceparent`.
Members from other vendors are preserved.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias, cast, get_args

Relation: TypeAlias = Literal["parent", "link", "none"]
"""The relationship between the spans of a run's attempts and its dispatch span.

- `parent`: Attempts are children of the dispatch span, in the same trace.
- `link`: The first attempt starts a new trace that links to the dispatch span.
- `none`: The first attempt starts a new trace with no link.
"""

_KEY: Final = "actorjobs"
_MAX_MEMBERS: Final = 32
_MAX_LENGTH: Final = 512
"""The limits on the size of a `tracestate` (W3C Trace Context, section 3.3.1)."""


@dataclass(frozen=True, slots=True)
class Member:
    """The parsed `actorjobs` member. `links` maps a link kind to a `traceparent`."""

    relation: Relation | None = None
    links: Mapping[str, str] = field(default_factory=dict[str, str])


_EMPTY: Final = Member()


def read_member(tracestate: str | None) -> Member:
    """Parse the `actorjobs` member, or return an empty `Member` if it is absent."""
    # The header is untrusted input, so invalid values are ignored.
    if not tracestate or _KEY not in tracestate:
        return _EMPTY
    for member in tracestate.split(","):
        key, _, value = member.strip().partition("=")
        if key == _KEY:
            relation, *links = value.split(";")
            valid_relation = relation if relation in get_args(Relation) else None
            return Member(cast("Relation | None", valid_relation), dict(_parse_link(link) for link in links))
    return _EMPTY


def other_members(tracestate: str | None) -> str | None:
    """Return `tracestate` without the `actorjobs` member, or `None` if that is empty."""
    if not tracestate or _KEY not in tracestate:
        return tracestate or None
    members = (member.strip() for member in tracestate.split(","))
    return ",".join(member for member in members if member.partition("=")[0] != _KEY) or None


def with_member(tracestate: str | None, member: Member) -> str:
    """Put `member` first in `tracestate`, dropping trailing members that do not fit."""
    value = ";".join(
        [member.relation or "parent", *(f"{kind}:{traceparent}" for kind, traceparent in member.links.items())]
    )
    members = [f"{_KEY}={value}"]
    length = len(members[0])
    for other in (other_members(tracestate) or "").split(","):
        length += len(other) + 1
        if other and len(members) < _MAX_MEMBERS and length <= _MAX_LENGTH:
            members.append(other)
    return ",".join(members)


def _parse_link(text: str) -> tuple[str, str]:
    kind, _, traceparent = text.partition(":")
    return kind, traceparent
