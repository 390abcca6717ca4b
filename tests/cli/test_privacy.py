"""Tests for `actorjobs privacy`."""

from __future__ import annotations

import json

from tests.cli.conftest import Cli

WHERE = ("--where", "payload.email=ada@example.com")


def test_finds_and_exports_a_data_subject_and_erases_only_with_yes(cli: Cli) -> None:
    for email in ("ada@example.com", "nada@example.com"):
        assert cli("dispatch", "mail:welcome", json.dumps({"email": email}))[0] == 0
    status, output, errors = cli("privacy", "erase", *WHERE)
    assert (status, "Would erase: run 1" in output, "Excluded" in output, "--yes" in errors) == (0, True, True, True)
    assert cli.json("privacy", "find", *WHERE)["counts"] == {"run": 1}
    [line] = cli("privacy", "export", *WHERE)[1].splitlines()
    assert json.loads(line)["run"]["payload"] == {"email": "ada@example.com"}
    assert cli.json("privacy", "erase", *WHERE, "--yes")["is_erased"]
    assert "Found: nothing" in cli("privacy", "find", *WHERE)[1]
    assert len(cli.json("runs", "list")["runs"]) == 1
    assert cli("privacy", "erase", "--where", "payload.email=", "--yes")[0] == 2
