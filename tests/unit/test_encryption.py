"""Keys, and the form of encrypted values."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

import actorjobs as aj
from actorjobs._codec import encode
from actorjobs._codec.encryption import ENCRYPTED, parse_key_id

OLD, NEW = "A" * 43 + "=", "B" * 42 + "A="
RUN = "the id of a run"
STORED = (
    '{"$encrypted": "HXbkjiLu3pqA+WCZ4Lti4J3wdUMvBdzptHMiVBN7dOocjnPW1Q66FLAmowX1eUZPRKfHqdlcixYDULRTcUomdbaBLXNVrqY="}'
)
"""Written by the first release: all later ones have to read it."""


@given(st.text(min_size=1))
def test_the_first_key_encrypts_and_all_decrypt(text: str) -> None:
    old, both, new = aj.Keys(OLD), aj.Keys(NEW, OLD), aj.Keys(NEW)
    assert both.decrypt(old.encrypt(text, RUN), RUN) == new.decrypt(both.encrypt(text, RUN), RUN) == text
    stored = both.encrypt(text, RUN)
    assert (old.decrypt(stored, RUN), parse_key_id(stored)) == (stored, new.ids[0])
    assert stored != both.encrypt(text, RUN)


def test_what_was_stored_stays_readable() -> None:
    assert aj.Keys(OLD).decrypt(STORED, RUN) == '{"email":"ada@example.com"}'


def test_a_stored_value_is_json_with_its_readable_fields() -> None:
    assert orjson.loads(aj.Keys(OLD).encrypt("1", RUN, '{"id":7}')).keys() == {"$encrypted", "id"}


def test_no_payload_passes_for_an_encrypted_value() -> None:
    assert not encode(orjson.loads(STORED)).startswith(ENCRYPTED)


def test_a_changed_value_is_not_read() -> None:
    keys = aj.Keys(OLD)
    assert keys.decrypt(STORED, "another run") is None
    other = "B" if STORED[70] == "A" else "A"
    for changed in (STORED[:70] + other + STORED[71:], STORED[:60], STORED[:56] + '"}', ENCRYPTED + '"}'):
        assert keys.decrypt(changed, RUN) is None


@pytest.mark.parametrize("wrong", ["", "correct horse", OLD[:-5], OLD[:-1] + "AAAAA", b"x" * 32, [OLD], None])
def test_a_wrong_key_is_refused_and_not_shown(wrong: str) -> None:
    with pytest.raises(
        aj.InvalidOption, match=r"^encryption key 2 is not 32 bytes in base64: `actorjobs keys new` \w+ \w+$"
    ):
        aj.Keys(NEW, wrong)


def test_keys_do_not_show_themselves() -> None:
    key = aj.Keys.generate()
    assert key[:8] not in repr(aj.Keys(key))
    with pytest.raises(aj.InvalidOption, match="takes Keys") as refused:
        aj.Runtime(encryption=key)  # type: ignore[arg-type]
    assert key not in str(refused.value)
