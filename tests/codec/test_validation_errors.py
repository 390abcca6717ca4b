"""Tests for explaining validation errors without revealing the input."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import ValidationError

from actorjobs._codec.validation_errors import explain


@pytest.mark.parametrize(
    ("value", "is_shown"),
    [
        *((value, False) for value in ("a secret", "hunter", 42, b"42", {"a": [("42",)]}, ["x"] * 2000)),
        *((value, True) for value in ("a secre", "ecret", 4, "", {"secret": "x"}, ["x"] * 500)),
    ],
)
def test_message_is_omitted_if_it_may_contain_the_input(value: Any, is_shown: bool) -> None:
    error = {"type": "value_error", "loc": ("a",), "input": value, "ctx": {"error": "hunter2=42:secret"}}
    explanation = explain(ValidationError.from_exception_data("Model", [error]), "payload")
    assert (explanation == "payload.a: Value error, hunter2=42:secret") is is_shown
