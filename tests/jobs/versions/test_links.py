"""The merging of a link's payload with the previous link's result."""

from __future__ import annotations

import pytest

from actorjobs._jobs.versions.links import merge_result


@pytest.mark.parametrize(
    ("payload", "input_fields", "result", "expected"),
    [
        ("null", [], None, "null"),
        ("null", "a", '{"a":1}', '{"a":{"a":1}}'),
        ('{"b":0}', ["a", "b", "c"], '{"a":1,"b":2,"d":3}', '{"a":1,"b":0}'),
        ("{}", ["a", "b"], '{"b":2}', '{"b":2}'),
        ("{}", ["a", "b"], None, '{"a":null}'),
        ("{}", ["", "b"], "1", "{}"),
    ],
)
def test_result_fills_the_omitted_fields(
    payload: str, input_fields: list[str] | str, result: str | None, expected: str
) -> None:
    assert merge_result(payload, input_fields, result) == expected
