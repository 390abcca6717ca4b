"""Tests for detecting that a text quotes another run's payload."""

from __future__ import annotations

import pytest

from actorjobs._codec.quotes import QuoteIndex

OWN = '{"note": "in the Shared Room today"}'
OTHER = '{"room": "shared room", "ids": [7, 1234], "ok": true, "blank": "----", "long": {"text": "a b c d e f g h i"}}'


@pytest.mark.parametrize(
    ("text", "is_foreign"),
    [
        *((text, True) for text in ("1234", "bad IDs: 7", "got a_b c d e f g h")),
        *((text, False) for text in ("shared room", "7", "12345", "ok True", "a b c d e f g", 'File "a", line 1234')),
    ],
)
def test_only_values_of_other_payloads_are_foreign(text: str, is_foreign: bool) -> None:
    assert QuoteIndex([OWN, OTHER]).has_foreign_quote(text, OWN) is is_foreign
