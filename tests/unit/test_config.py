"""Tests for reading secret settings from files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from actorjobs.config import load_settings
from actorjobs.errors import InvalidOption

URL = "postgresql://shop:only-in-the-file@db/shop"


@pytest.mark.parametrize("name", ["store_url", "broker_url"])
def test_url_is_read_from_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    (tmp_path / "url").write_text(f"{URL}\n")
    monkeypatch.setenv(f"ACTORJOBS_{name.upper()}", "the default of an image")
    monkeypatch.setenv(f"ACTORJOBS_{name.upper()}_FILE", str(tmp_path / "url"))
    assert getattr(load_settings(), name) == URL
    assert getattr(load_settings(**{name: "from code"}), name) == "from code"
    assert URL not in os.environ.values()  # Child processes inherit the environment.
    assert "Did you mean" not in caplog.text


def test_empty_file_path_does_not_disable_encryption(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS_FILE", "")
    with pytest.raises(InvalidOption, match="ACTORJOBS_ENCRYPTION_KEYS_FILE to be a file path, got an empty string"):
        load_settings()


@pytest.mark.parametrize("content", [None, b"", b"\xff", f"{URL}\n{URL}".encode()])
def test_invalid_file_error_hides_path_and_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None
) -> None:
    (tmp_path / "url").write_bytes(content or b"")
    monkeypatch.setenv("ACTORJOBS_STORE_URL_FILE", URL if content is None else str(tmp_path / "url"))
    expected = (
        "ACTORJOBS_STORE_URL_FILE points to:"
        if content in (None, b"\xff")
        else "ACTORJOBS_STORE_URL_FILE to point to a file"
    )
    with pytest.raises(InvalidOption, match=expected) as raised:
        load_settings()
    assert "only-in-the-file" not in str(raised.value)
