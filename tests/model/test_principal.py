"""The principal that the audit log attributes changes to."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import pytest

from actorjobs._model.principal import Principal, acting_as, current_principal, principal_name
from actorjobs.errors import InvalidOption


def test_innermost_block_determines_the_principal() -> None:
    with acting_as("ann"):
        with acting_as("bob", via="dashboard"):
            assert current_principal() == Principal("bob", "dashboard")
            assert principal_name() == "bob"
        assert current_principal() == Principal("ann", "code")
    assert current_principal() is None
    assert principal_name() is None


def test_principal_is_cleared_when_its_block_raises() -> None:
    with pytest.raises(KeyError), acting_as("ann"):
        raise KeyError
    assert current_principal() is None


def test_enum_member_becomes_a_plain_name() -> None:
    class Service(StrEnum):
        BILLING = "billing"

    with acting_as(Service.BILLING):
        assert principal_name() == "billing"
        assert type(principal_name()) is str


@pytest.mark.parametrize("name", ["", None, 42])
def test_name_must_be_a_non_empty_string(name: Any) -> None:
    with pytest.raises(InvalidOption, match="name to be a non-empty string") as raised, acting_as(name):
        pass
    assert ("got an empty string" in str(raised.value)) is (name == "")


def test_unknown_interface_is_rejected() -> None:
    via: Any = "email"
    with pytest.raises(InvalidOption, match="via to be 'dashboard', 'api', 'cli' or 'code'"), acting_as("ann", via=via):
        pass
