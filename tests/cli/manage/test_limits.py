"""Tests for `actorjobs limits` and `actorjobs tenants`."""

from __future__ import annotations

import json

import pytest

from tests.cli.conftest import Cli, Shell


def test_limits_are_set_listed_and_cleared(cli: Cli) -> None:
    [usage] = cli.json("limits", "set", "job=mail:welcome", "--concurrency", "3", "--rate", "600/m", "--reason", "slow")
    assert usage["rule"] == {
        "is_paused": None,
        "concurrency": 3,
        "rate": [600, 60.0],
        "is_weighted": None,
        "breaker": None,
    }
    status, output, _ = cli("limits", "list")
    assert (status, "3 concurrent, 600 per 60 s" in output, "slow" in output) == (0, True, True)
    assert cli("limits", "clear", "job=mail:welcome")[0] == 0
    assert cli.json("limits", "list") == []
    for options in (["--rate", "fast"], [], ["--concurrency", "-1"]):
        assert cli("limits", "set", "key", *options)[0] == 2


def test_listed_key_never_wraps(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    key = "tenant=notifications-for-the-weekly-digest"
    cli("limits", "set", key, "--concurrency", "3", "--rate", "600/m", "--reason", "The vendor asked us to slow down")
    for width in (30, 80):
        monkeypatch.setenv("COLUMNS", str(width))
        output = cli("limits", "list")[1]
        assert (key in output, "waiting" in output) == (True, True)


@pytest.mark.long
def test_tenant_is_paused_exported_and_purged(shell: Shell, cli: Cli) -> None:
    for tenant in ("acme", "other"):
        cli("dispatch", "mail:welcome", '{"email": "ann"}', "--tenant", tenant)
    for command in ("pause", "resume", "cancel", "export", "purge"):
        status, output, _ = cli("tenants", command, "acme", "--dry-run")
        assert (status, "1 " in output) == (0, True), output
    assert cli("tenants", "pause", "acme", "--reason", "unpaid")[0] == 0
    assert shell("worker", "--burst").returncode == 0
    page = cli.json("runs", "list")
    ids = {run["tenant"]: run["id"] for run in page["runs"]}
    assert page["statuses"] == {ids["acme"]: "no worker", ids["other"]: "succeeded"}
    assert "tenant=acme was paused by an operator: unpaid." in cli("runs", "explain", ids["acme"])[1]
    assert cli("tenants", "resume", "acme")[0] == 0
    assert shell("worker", "--burst").returncode == 0
    exported = shell("tenants", "export", "acme").stdout.splitlines()
    assert [json.loads(line)["run"]["state"] for line in exported] == ["succeeded"]
    assert cli("tenants", "purge", "acme", "--yes")[0] == 0
    assert [run["tenant"] for run in cli.json("runs", "list")["runs"]] == ["other"]


def test_misspelled_job_is_refused_and_unknown_tenant_is_noted(cli: Cli, caplog: pytest.LogCaptureFixture) -> None:
    status, _, error = cli("limits", "pause", "job=mail:welcom")
    assert (status, "Did you mean 'mail:welcome'?" in error) == (2, True)
    [usage] = cli.json("tenants", "pause", "Acme ")
    assert (usage["key"], "Tenant 'Acme' has no runs" in caplog.text) == ("tenant=Acme", True)


def test_list_says_that_it_is_cut(cli: Cli) -> None:
    for tenant in ("acme", "globex"):
        cli("tenants", "pause", tenant)
    assert "Showing 1 of 2 limits. To see more, pass --offset 1." in cli("limits", "list", "--limit", "1", "--json")[2]
    _, output, error = cli("limits", "list", "--limit", "1", "--offset", "1")
    assert ("tenant=globex" in output, error) == (True, "")
