"""Tests for `actorjobs audit` and the audit entries that commands write."""

from __future__ import annotations

import json
import os
import pwd
import signal

import pytest
import typer

from tests.cli.conftest import Cli, Shell


@pytest.mark.slow
def test_commands_are_audited_and_exported(cli: Cli, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("USER", "another-user")
    monkeypatch.delenv("SUDO_USER", raising=False)
    (shell.directory / "emails.jsonl").write_text('{"email": "ada@example.org"}\n' * 3)
    run = cli.json("dispatch", "mail:welcome", '{"email": "ada@example.org"}', "--tenant", "acme")["id"]
    cli.json("dispatch", "mail:welcome", "--file", "emails.jsonl")
    cli.json("runs", "cancel", run, "--reason", "a mistake")
    cli.json("tenants", "pause", "acme")
    assert cli("tenants", "export", "acme")[0] == 0
    cli.json("queues", "purge", "emails", "--yes")
    status, output, _ = cli("audit", "export", "--since", "1h")
    entries = [json.loads(line) for line in output.splitlines()]
    assert [(entry["action"], entry["runs"], entry["tenant"]) for entry in entries] == [
        ("dispatch", 1, "acme"),
        ("dispatch", 3, None),
        ("cancel", 1, "acme"),
        ("pause", None, "acme"),
        ("export", None, "acme"),
        ("delete", None, None),
        ("delete details", 3, None),
        ("delete finished", 3, None),
    ]
    assert {(entry["principal"], entry["via"]) for entry in entries} == {(pwd.getpwuid(os.getuid()).pw_name, "cli")}
    assert (status, "ada@" in output) == (0, False)
    assert cli("audit", "export", "--since", "2100-01-01")[1] == ""
    assert "a mistake" in cli("audit", "list", "--action", "cancel")[1]
    assert cli("audit", "purge", "--before", "1d", "--yes")[1] == "Deleted 0 audit entries.\n"
    assert cli("audit", "purge", "--before", "now", "--yes")[1] == "Deleted 9 audit entries.\n"
    assert [entry["action"] for entry in cli.json("audit", "list")] == ["purge"]


@pytest.mark.usefixtures("empty_store")
def test_interrupt_ends_a_prompt(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    def press_ctrl_c(*_: object, **__: object) -> None:
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
        raise typer.Abort

    monkeypatch.setattr(typer, "confirm", press_ctrl_c)
    assert cli("audit", "purge", "--before", "1d")[0] == 1
