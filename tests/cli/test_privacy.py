"""`actorjobs privacy`."""

from __future__ import annotations

import json

from tests.cli.conftest import Here

WHERE = ("--where", "payload.email=ada@example.com")


def test_a_person_is_found_exported_and_erased_only_with_yes(here: Here) -> None:
    for email in ("ada@example.com", "nada@example.com"):
        assert here("dispatch", "mail:welcome", json.dumps({"email": email}))[0] == 0
    status, output, errors = here("privacy", "erase", *WHERE)
    assert (status, "would erase: run 1" in output, "Left out" in output, "--yes" in errors) == (0, True, True, True)
    assert here.json("privacy", "find", *WHERE)["counts"] == {"run": 1}
    [line] = here("privacy", "export", *WHERE)[1].splitlines()
    assert json.loads(line)["run"]["payload"] == {"email": "ada@example.com"}
    assert here.json("privacy", "erase", *WHERE, "--yes")["is_erased"]
    assert "found: nothing" in here("privacy", "find", *WHERE)[1]
    assert len(here.json("runs", "list")["runs"]) == 1
    assert here("privacy", "erase", "--where", "payload.email=", "--yes")[0] == 2
