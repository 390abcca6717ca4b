"""`actorjobs dashboard` as a program, and other languages that use its API."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import httpx
import pytest

from tests.cli.conftest import Here, Shell, here, shell
from tests.cli.test_cli import wait_for

__all__ = ["here", "shell"]

DISPATCH = """
const [address, key] = process.argv.slice(1);
const send = () => fetch(`${address}api/v1/runs`, {
  method: "POST",
  headers: { "Content-Type": "application/json", "Idempotency-Key": key },
  body: JSON.stringify({ job: "mail:welcome", payload: { email: "ada@example.org" } }),
}).then((answer) => answer.json());
send().then((first) => send().then((second) => console.log(JSON.stringify([first, second]))));
"""


@pytest.mark.long
@pytest.mark.system
def test_a_program_in_another_language_dispatches_a_run(shell: Shell, here: Here) -> None:
    dashboard = shell.start("dashboard", "--app", "shop:runtime", "--no-token", "--port", "0")
    assert dashboard.stdout is not None
    address = re.search(r"http://\S+", dashboard.stdout.readline())
    assert address is not None
    command = ["node", "--eval", DISPATCH, address[0], "welcome-ada@example.org"]
    first, second = json.loads(subprocess.run(command, capture_output=True, text=True, check=True, timeout=300).stdout)
    assert (second["id"], second["existing"]) == (first["id"], True)
    example = Path(__file__).parents[2] / "examples" / "dispatch_by_http.sh"
    by_curl = subprocess.run([example, address[0], "ada@example.org"], capture_output=True, check=True, timeout=300)
    assert json.loads(by_curl.stdout)["id"] == first["id"]
    assert shell("worker", "--burst").returncode == 0
    wait_for(lambda: httpx.get(f"{address[0]}api/v1/runs/{first['id']}").json()["state"] == "succeeded")
    dashboard.terminate()
    assert dashboard.wait(60) == 0


@pytest.mark.long
@pytest.mark.system
def test_it_stops_quietly_under_an_open_page(shell: Shell, here: Here) -> None:
    dashboard = shell.start("dashboard", "--app", "shop:runtime", "--no-token", "--port", "0")
    assert dashboard.stdout is not None
    address = re.search(r"http://\S+", dashboard.stdout.readline())
    assert address is not None
    with httpx.stream("GET", f"{address[0]}live", timeout=60) as news:
        lines = news.iter_lines()
        next(lines)
        dashboard.terminate()
        assert [line for line in lines if "changed" in line] == []  # it ends as it should
    assert (dashboard.wait(60), dashboard.stdout.read()) == (0, "")


@pytest.mark.system
@pytest.mark.long
def test_it_may_be_below_a_path_that_a_proxy_strips_or_not(shell: Shell) -> None:
    dashboard = shell.start(
        "dashboard", "--app", "shop:runtime", "--no-token", "--port", "0", "--root-path", "/ops/jobs"
    )
    assert dashboard.stdout is not None
    address = re.search(r"http://\S+(?=ops/jobs/$)", dashboard.stdout.readline())
    assert address is not None
    for path in ("runs", "ops/jobs/runs"):
        assert 'href="/ops/jobs/static/app.css"' in httpx.get(address[0] + path).text
    assert httpx.get(f"{address[0]}ops/jobs/static/app.css").status_code == 200
    dashboard.terminate()
    assert dashboard.wait(60) == 0


@pytest.mark.system
def test_the_address_that_it_prints_signs_in(shell: Shell) -> None:
    dashboard = shell.start("dashboard", "--app", "shop:runtime", "--port", "0")
    assert dashboard.stdout is not None
    address = re.search(r"(http://.*/)signin\?token=\S{22}", dashboard.stdout.readline())
    assert address is not None
    assert httpx.get(address[1]).status_code == 401
    assert httpx.get(address[0][:-1], follow_redirects=True).status_code == 401
    with httpx.Client() as browser:
        signed_in = browser.get(address[0], follow_redirects=True)
        assert (signed_in.status_code, str(signed_in.url)) == (200, address[1])
    dashboard.terminate()
    assert dashboard.wait(60) == 0


def test_what_would_be_open_to_everybody_is_refused(here: Here) -> None:
    for arguments, says in {
        ("--host", "0.0.0.0"): "--tokens",
        ("--app", "shop:runtime", "--store", "sqlite:///x.db"): "not both",
        ("--tokens", "missing.toml"): "no tokens that can be read",
    }.items():
        status, _, errors = here("dashboard", *arguments)
        assert (status, says in errors) == (2, True), errors
