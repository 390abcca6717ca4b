"""Tests for `actorjobs keys`, and for command output with and without the key."""

from __future__ import annotations

import textwrap

import pytest

from tests.cli.conftest import Cli, Shell

APP = """
    import actorjobs as aj

    @aj.job("shop:mail", plaintext_fields=["order"])
    async def mail(order: int, email: str) -> None: ...

    runtime = aj.Runtime(jobs=[mail])
"""


@pytest.mark.slow
@pytest.mark.usefixtures("empty_store")
def test_keys_are_generated_and_rotated(shell: Shell, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    (shell.directory / "locked_shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")
    monkeypatch.setenv("ACTORJOBS_APP", "locked_shop:runtime")
    assert "No encryption keys are configured" in cli("keys", "rotate")[2]
    old, new = (cli("keys", "new")[1].strip() for _ in range(2))
    file = shell.directory / "keys"
    file.write_text(old, encoding="utf-8")
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS_FILE", str(file))
    run_id = cli.json("dispatch", "shop:mail", '{"order": 1042, "email": "ada@example.com"}')["id"]

    file.write_text(new, encoding="utf-8")
    shown = cli("runs", "show", run_id)[1]
    assert ("1042" in shown, "ada@" in shown, "this process lacks the key" in shown) == (True, False, True)
    status, output, _ = cli("keys", "rotate")
    assert (status, "encrypted with the missing key" in output) == (1, True)

    file.write_text(f"{new},{old}", encoding="utf-8")
    assert cli.json("keys", "rotate", "--dry-run")["changed"] == 1
    assert cli("keys", "rotate")[:2] == (0, "Re-encrypted 1 value.\n")
    file.write_text(new, encoding="utf-8")
    assert "ada@example.com" in cli("runs", "show", run_id)[1]

    monkeypatch.delenv("ACTORJOBS_ENCRYPTION_KEYS_FILE")
    dispatch = ("dispatch", "shop:mail", '{"order": 1043, "email": "grace@example.com"}')
    assert "is encrypted" in cli(*dispatch)[2]
    assert cli("runs", "cancel", run_id)[0] == 0
    with monkeypatch.context() as patch:
        patch.setenv("ACTORJOBS_ENCRYPTION_KEYS", f"none,{new}")
        assert cli("keys", "rotate", "--decrypt")[:2] == (0, "Decrypted 1 value.\n")
    assert cli(*dispatch)[0] == 0
