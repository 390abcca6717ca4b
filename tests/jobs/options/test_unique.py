"""A unique job compares everything that identifies its work."""

from __future__ import annotations

import actorjobs as aj
from actorjobs._jobs.options.unique import payload_digest


def test_constructor_arguments_distinguish_runs() -> None:
    rule = aj.Unique().to_json()
    first, repeat, other = (payload_digest(rule, 1, {"id": 7}, {"shop": shop}) for shop in ("acme", "acme", "globex"))
    assert first == repeat != other
