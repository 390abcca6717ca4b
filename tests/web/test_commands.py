"""Tests for the `actorjobs dashboard` command and for API clients in other languages."""

from __future__ import annotations

import json
import re
import subprocess

import httpx
import pytest

from tests.cli.conftest import Cli, Shell, cli, shell
from tests.cli.test_cli import wait_for
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

__all__ = ["cli", "shell"]

DISPATCH = """
const [url, key] = process.argv.slice(1);
const send = () => fetch(`${url}api/v1/runs`, {
  method: "POST",
  headers: { "Content-Type": "application/json", "Idempotency-Key": key },
  body: JSON.stringify({ job: "mail:welcome", payload: { email: "ada@example.org" } }),
}).then((response) => response.json());
send().then((first) => send().then((second) => console.log(JSON.stringify([first, second]))));
"""


@pytest.mark.long
def test_clients_in_other_languages_can_dispatch_a_run(shell: Shell, cli: Cli) -> None:
    dashboard = shell.start("dashboard", "--app", "shop:runtime", "--no-token", "--port", "0")
    assert dashboard.stdout is not None
    url = re.search(r"http://\S+", dashboard.stdout.readline())
    assert url is not None
    command = ["node", "--eval", DISPATCH, url[0], "welcome-ada@example.org"]
    first, second = json.loads(subprocess.run(command, capture_output=True, text=True, check=True, timeout=300).stdout)
    assert (second["id"], second["existing"]) == (first["id"], True)
    example = ROOT / "examples" / "dispatch_by_http.sh"
    by_curl = subprocess.run([example, url[0], "ada@example.org"], capture_output=True, check=True, timeout=300)
    assert json.loads(by_curl.stdout)["id"] == first["id"]
    assert shell("worker", "--burst").returncode == 0
    wait_for(
        lambda: httpx.get(f"{url[0]}api/v1/runs/{first['id']}", timeout=TIMEOUT_SECONDS).json()["state"] == "succeeded"
    )
    dashboard.terminate()
    assert dashboard.wait(60) == 0


@pytest.mark.long
def test_stops_cleanly_while_a_page_is_open(shell: Shell, cli: Cli) -> None:
    dashboard = shell.start("dashboard", "--app", "shop:runtime", "--no-token", "--port", "0")
    assert dashboard.stdout is not None
    url = re.search(r"http://\S+", dashboard.stdout.readline())
    assert url is not None
    with httpx.stream("GET", f"{url[0]}live", timeout=60) as stream:
        lines = stream.iter_lines()
        next(lines)
        dashboard.terminate()
        assert [line for line in lines if "changed" in line] == []  # The stream closes cleanly.
    assert (dashboard.wait(60), dashboard.stdout.read()) == (0, "")


@pytest.mark.long
def test_root_path_works_whether_or_not_the_proxy_strips_it(shell: Shell) -> None:
    dashboard = shell.start(
        "dashboard", "--app", "shop:runtime", "--no-token", "--port", "0", "--root-path", "/ops/jobs"
    )
    assert dashboard.stdout is not None
    url = re.search(r"http://\S+(?=ops/jobs/$)", dashboard.stdout.readline())
    assert url is not None
    for path in ("runs", "ops/jobs/runs"):
        assert 'href="/ops/jobs/static/app.css"' in httpx.get(url[0] + path, timeout=TIMEOUT_SECONDS).text
    assert httpx.get(f"{url[0]}ops/jobs/static/app.css", timeout=TIMEOUT_SECONDS).status_code == 200
    dashboard.terminate()
    assert dashboard.wait(60) == 0


@pytest.mark.slow
def test_printed_url_signs_the_user_in(shell: Shell) -> None:
    dashboard = shell.start("dashboard", "--app", "shop:runtime", "--port", "0")
    assert dashboard.stdout is not None
    url = re.search(r"(http://.*/)signin\?token=\S{22}", dashboard.stdout.readline())
    assert url is not None
    # The URL is printed before Uvicorn starts, and the first request compiles the templates.
    with httpx.Client(timeout=TIMEOUT_SECONDS) as browser:
        assert browser.get(url[1]).status_code == 401
        assert browser.get(url[0][:-1], follow_redirects=True).status_code == 401
        signed_in = browser.get(url[0], follow_redirects=True)
        assert (signed_in.status_code, str(signed_in.url)) == (200, url[1])
    dashboard.terminate()
    assert dashboard.wait(60) == 0


def test_rejects_unsafe_or_conflicting_options(cli: Cli) -> None:
    for arguments, expected in {
        ("--host", "0.0.0.0"): "--tokens",
        ("--tokens", "missing.toml"): "Cannot read the token file missing.toml",
    }.items():
        status, _, errors = cli("dashboard", *arguments)
        assert (status, expected in errors) == (2, True), errors
