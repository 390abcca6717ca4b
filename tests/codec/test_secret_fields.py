"""The search for secret fields."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from pydantic import SecretStr, TypeAdapter

from actorjobs._codec.secret_fields import _check_secrets_are_found, secret_fields


def test_warns_if_pydantic_hides_its_secret_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    warn = Mock()
    monkeypatch.setattr("actorjobs._codec.secret_fields.warn_incompatible", warn)
    monkeypatch.setattr("actorjobs._codec.secret_fields.is_secret_serializer", lambda _: False)
    _check_secrets_are_found.cache_clear()
    secret_fields(TypeAdapter(SecretStr), exposed_only=True)
    _check_secrets_are_found.cache_clear()
    warn.assert_called()
