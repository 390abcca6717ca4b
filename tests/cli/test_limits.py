"""Limits and tenants on the command line."""

from __future__ import annotations

import json

import pytest

from tests.cli.conftest import Here, Shell


def test_limits_are_set_listed_and_cleared(here: Here) -> None:
    [use] = here.json("limits", "set", "job=mail:welcome", "--concurrency", "3", "--rate", "600/m", "--reason", "slow")
    assert use["rule"] == {"is_paused": None, "concurrency": 3, "rate": [600, 60.0], "breaker": None}
    status, output, _ = here("limits", "list")
    assert (status, "3 at once, 600 in 60 s" in output, "slow" in output) == (0, True, True)
    assert here("limits", "clear", "job=mail:welcome")[0] == 0
    assert here.json("limits", "list") == []
    for wrong in (["--rate", "fast"], [], ["--concurrency", "-1"]):
        assert here("limits", "set", "key", *wrong)[0] == 2


@pytest.mark.long
def test_a_tenant_is_paused_exported_and_purged(shell: Shell, here: Here) -> None:
    for tenant in ("acme", "other"):
        here("dispatch", "mail:welcome", '{"email": "ann"}', "--tenant", tenant)
    for command in ("pause", "resume", "cancel", "export", "purge"):
        status, output, _ = here("tenants", command, "acme", "--dry-run")
        assert (status, "1 " in output) == (0, True), output
    assert here("tenants", "pause", "acme", "--reason", "unpaid")[0] == 0
    assert shell("worker", "--burst").returncode == 0
    found = here.json("runs", "list")
    ids = {run["tenant"]: run["id"] for run in found["runs"]}
    assert found["statuses"] == {ids["acme"]: "no worker", ids["other"]: "succeeded"}
    assert "tenant=acme is paused by an operator: unpaid." in here("runs", "explain", ids["acme"])[1]
    assert here("tenants", "resume", "acme")[0] == 0
    assert shell("worker", "--burst").returncode == 0
    exported = shell("tenants", "export", "acme").stdout.splitlines()
    assert [json.loads(line)["run"]["state"] for line in exported] == ["succeeded"]
    assert here("tenants", "purge", "acme", "--yes")[0] == 0
    assert [run["tenant"] for run in here.json("runs", "list")["runs"]] == ["other"]
