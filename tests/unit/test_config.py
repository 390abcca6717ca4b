"""Addresses with passwords, from files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from actorjobs.config import load_settings
from actorjobs.errors import InvalidOption

ADDRESS = "postgresql://shop:only-in-the-file@db/shop"


@pytest.mark.parametrize("name", ["store_url", "broker_url"])
def test_an_address_comes_from_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    (tmp_path / "address").write_text(f"{ADDRESS}\n")
    monkeypatch.setenv(f"ACTORJOBS_{name.upper()}", "the default of an image")
    monkeypatch.setenv(f"ACTORJOBS_{name.upper()}_FILE", str(tmp_path / "address"))
    assert getattr(load_settings(), name) == ADDRESS
    assert getattr(load_settings(**{name: "from code"}), name) == "from code"
    assert ADDRESS not in os.environ.values()  # which child processes inherit
    assert "did you mean" not in caplog.text


def test_an_empty_name_of_a_file_does_not_turn_encryption_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS_FILE", "")
    with pytest.raises(InvalidOption, match="ACTORJOBS_ENCRYPTION_KEYS_FILE must name a file"):
        load_settings()


@pytest.mark.parametrize("content", [None, b"", b"\xff", f"{ADDRESS}\n{ADDRESS}".encode()])
def test_a_wrong_file_is_not_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None) -> None:
    (tmp_path / "address").write_bytes(content or b"")
    monkeypatch.setenv("ACTORJOBS_STORE_URL_FILE", ADDRESS if content is None else str(tmp_path / "address"))
    with pytest.raises(InvalidOption, match="ACTORJOBS_STORE_URL_FILE must name a file") as raised:
        load_settings()
    assert "only-in-the-file" not in str(raised.value)
