"""`actorjobs audit`, and what commands put on record."""

from __future__ import annotations

import json
import os
import pwd

import pytest

from tests.cli.conftest import Here, Shell


def test_commands_are_on_record_and_exported(here: Here, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("USER", "somebody-else")
    monkeypatch.delenv("SUDO_USER", raising=False)
    (shell.folder / "mails.jsonl").write_text('{"email": "ada@example.org"}\n' * 3)
    run = here.json("dispatch", "mail:welcome", '{"email": "ada@example.org"}', "--tenant", "acme")["id"]
    here.json("dispatch", "mail:welcome", "--file", "mails.jsonl")
    here.json("runs", "cancel", run, "--reason", "a mistake")
    here.json("tenants", "pause", "acme")
    assert here("tenants", "export", "acme")[0] == 0
    here.json("queues", "purge", "emails", "--yes")
    status, output, _ = here("audit", "export", "--since", "1h")
    entries = [json.loads(line) for line in output.splitlines()]
    assert [(one["action"], one["runs"], one["tenant"]) for one in entries] == [
        ("dispatch", 1, "acme"),
        ("dispatch", 3, None),
        ("cancel", 1, "acme"),
        ("pause", None, "acme"),
        ("export", None, "acme"),
        ("delete", None, None),
        ("delete ended", 3, None),
    ]
    assert {(one["principal"], one["via"]) for one in entries} == {(pwd.getpwuid(os.getuid()).pw_name, "cli")}
    assert (status, "ada@" in output) == (0, False)
    assert here("audit", "export", "--since", "2100-01-01")[1] == ""
    assert "a mistake" in here("audit", "list", "--action", "cancel")[1]
    assert here("audit", "purge", "--before", "1d", "--yes")[1] == "0 entries are deleted\n"
    assert here("audit", "purge", "--before", "now", "--yes")[1] == "8 entries are deleted\n"
    assert [one["action"] for one in here.json("audit", "list")] == ["purge"]
