"""Spaces and joiners that are part of ordinary names are not control characters."""

from __future__ import annotations

import pytest

from actorjobs._cli.output import cell
from tests.cli.conftest import Cli


@pytest.mark.slow
@pytest.mark.parametrize("name", ["山田\u3000太郎", "علی\u200cپور"])
def test_name_is_printed_and_found_unchanged(cli: Cli, name: str) -> None:
    run = cli.json("dispatch", "mail:welcome", f'{{"email": "{name}"}}', "--tenant", name)
    assert name in cli("tenants", "list")[1]
    assert run["id"] in cli("privacy", "export", "--where", f"payload.email={name}")[1]


def test_characters_that_control_a_terminal_are_escaped() -> None:
    assert cell("a\x1b[2J\n\x9b\u202e\u2028\ud800").plain == r"a\x1b[2J\n\x9b\u202e\u2028\ud800"
