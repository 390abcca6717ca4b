"""`actorjobs tenants list`."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli


@pytest.mark.usefixtures("empty_store")
def test_list_prints_a_table_or_json(cli: Cli) -> None:
    assert cli.json("tenants", "list") == []
    cli.json("dispatch", "mail:welcome", '{"email": "ann"}', "--tenant", "acme")
    cli.json("tenants", "limit", "acme", "--concurrency", "2")
    cli.json("tenants", "pause", "[red]idle", "--reason", "\x1b[2Junpaid")
    _, table, _ = cli("tenants", "list")
    for text in ("2 concurrent", "[red]idle", "[2Junpaid"):
        assert text in table
    assert "\x1b[2J" not in table
    assert "--offset 1" in cli("tenants", "list", "--limit", "1")[2]
    [acme] = cli.json("tenants", "list", "--limit", "1")
    assert (acme["name"], acme["ready"], acme["rule"]["concurrency"]) == ("acme", 1, 2)
    assert [tenant["name"] for tenant in cli.json("tenants", "list", "--offset", "1")] == ["[red]idle"]
