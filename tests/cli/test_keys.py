"""`actorjobs keys`, and what commands show with and without the key."""

from __future__ import annotations

import textwrap

import pytest

from tests.cli.conftest import Here, Shell

APP = """
    import actorjobs as aj

    @aj.job("shop:mail", plaintext_fields=["order"])
    async def mail(order: int, email: str) -> None: ...

    runtime = aj.Runtime(jobs=[mail])
"""


def test_keys_are_made_and_rotated(shell: Shell, here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    (shell.folder / "locked_shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")
    monkeypatch.setenv("ACTORJOBS_APP", "locked_shop:runtime")
    assert "there are no keys" in here("keys", "rotate")[2]
    old, new = (here("keys", "new")[1].strip() for _ in range(2))
    file = shell.folder / "keys"
    file.write_text(old, encoding="utf-8")
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS_FILE", str(file))
    run_id = here.json("dispatch", "shop:mail", '{"order": 1042, "email": "ada@example.com"}')["id"]

    file.write_text(new, encoding="utf-8")
    shown = here("runs", "show", run_id)[1]
    assert ("1042" in shown, "ada@" in shown, "lacks the key" in shown) == (True, False, True)
    status, output, _ = here("keys", "rotate")
    assert (status, "which is missing here" in output) == (1, True)

    file.write_text(f"{new},{old}", encoding="utf-8")
    assert here.json("keys", "rotate", "--dry-run")["changed"] == 1
    assert here("keys", "rotate")[:2] == (0, "values written anew: 1\n")
    file.write_text(new, encoding="utf-8")
    assert "ada@example.com" in here("runs", "show", run_id)[1]
