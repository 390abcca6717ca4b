"""Every settings file follows the same rules for its encoding and size."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from actorjobs._cli.store_options import _read_env_file  # pyright: ignore[reportPrivateUsage]
from actorjobs._support.decoding import MAX_SETTINGS_BYTES
from actorjobs.config import load_settings
from actorjobs.errors import InvalidOption
from actorjobs.web import Tokens

TOKEN: Final = "0123456789abcdef"


def read_secret(path: Path) -> object:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ACTORJOBS_STORE_URL_FILE", str(path))
        return load_settings().store_url


FILES: Final[dict[str, tuple[str, Callable[[Path], object], object]]] = {
    "staging.env": ('NAME="René\r\nAda"\r\n', _read_env_file, {"NAME": "René\nAda"}),
    "pyproject.toml": ("[tool.actorjobs]\r\ngrace = 7 # é\r\n", lambda _: load_settings().grace, 7),
    "tokens.toml": (f'["René"]\r\ntoken = "{TOKEN}"\r\n', lambda path: bool(Tokens.read(path).user(TOKEN)), True),
    "STORE_URL_FILE": ("sqlite:///é.db\r\n", read_secret, "sqlite:///é.db"),
}


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", FILES)
def test_file_must_be_utf_8_with_an_optional_byte_order_mark(name: str) -> None:
    text, read, expected = FILES[name]
    path = Path(name)
    for encoding in ("cp1252", "utf-16"):
        path.write_bytes(text.encode(encoding))
        with pytest.raises(InvalidOption, match=f"{name}.*Save it as UTF-8"):
            read(path)
    for encoding in ("utf-8", "utf-8-sig"):
        path.write_bytes(text.encode(encoding))
        assert read(path) == expected


@pytest.mark.parametrize("name", FILES)
def test_large_file_is_refused(name: str) -> None:
    Path(name).write_bytes(b"#" * (MAX_SETTINGS_BYTES + 1))
    with pytest.raises(InvalidOption, match=f"{name}.* at most 1,048,576 bytes"):
        FILES[name][1](Path(name))


@pytest.mark.skipif(not os.path.isdir("/dev/fd"), reason="Pipes have no paths.")
def test_file_can_be_a_pipe() -> None:
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb"):
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(b"NAME=Ada\n")
        assert _read_env_file(Path(f"/dev/fd/{reader}")) == {"NAME": "Ada"}


def test_project_in_another_encoding_is_not_ignored_from_a_subdirectory(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("pyproject.toml").write_text("[tool.actorjobs]\n", encoding="utf-16")
    Path("src").mkdir()
    monkeypatch.chdir("src")
    with pytest.raises(InvalidOption, match="Save it as UTF-8"):
        load_settings()


def test_invalid_value_names_its_source(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("pyproject.toml").write_text("[tool.actorjobs]\ngrace = -1\n", encoding="utf-8")
    with pytest.raises(InvalidOption, match=r"for grace in the \[tool.actorjobs\] table of pyproject.toml"):
        load_settings()
    monkeypatch.setenv("ACTORJOBS_GRACE", "-2")
    with pytest.raises(InvalidOption, match="for ACTORJOBS_GRACE"):
        load_settings()


def test_powershell_assignment_is_refused() -> None:
    Path("staging.env").write_text('A=$B\n\n$env:ACTORJOBS_STORE_URL = "sqlite:///a.db"\n', encoding="utf-8")
    with pytest.raises(InvalidOption, match=r"at line 3\. Expected NAME=value"):
        _read_env_file(Path("staging.env"))


@pytest.mark.parametrize(
    ("text", "where"),
    [
        (f"[ann]\ntoken = {TOKEN}\n", "line 2"),
        (f"[{TOKEN}]\n\n[{TOKEN}]\n", "line 3"),
        (f'[ann]\ntoken = "{TOKEN}', "the end of the file"),
    ],
)
def test_syntax_error_in_a_token_file_names_only_its_line(text: str, where: str) -> None:
    Path("tokens.toml").write_text(text, encoding="utf-8")
    with pytest.raises(InvalidOption, match=f"tokens.toml: invalid TOML at {where}") as raised:
        Tokens.read(Path("tokens.toml"))
    assert TOKEN not in str(raised.value)
