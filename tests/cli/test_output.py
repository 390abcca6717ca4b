"""Output that cannot be written, and how tables look where they go."""

from __future__ import annotations

import subprocess

import pytest
from rich.console import Console

from actorjobs._cli.output import print_table
from tests.cli.conftest import Here, Shell

MAIL = '{"email": "ada"}'


def into(shell: Shell, path: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    with open(path, "w") as target:
        return subprocess.run(
            shell.command(*arguments),
            cwd=shell.folder,
            env=shell.environment,
            stdout=target,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_an_accepted_run_is_reported_although_the_disk_is_full(
    shell: Shell, here: Here, options: tuple[str, ...]
) -> None:
    done = into(shell, "/dev/full", "dispatch", "mail:welcome", MAIL, *options)
    told, why = done.stderr.splitlines()
    [run] = here.json("runs", "list")["runs"]
    assert told == f"actorjobs: run {run['id']} is accepted"
    assert why == "actorjobs: the output cannot be written: No space left on device"
    assert done.returncode == 1


@pytest.mark.long
@pytest.mark.parametrize("command", ["--help", "runs list", "runs list --json", "db sql"])
def test_output_that_cannot_be_written(shell: Shell, command: str) -> None:
    done = into(shell, "/dev/full", *command.split())
    assert done.stderr.endswith("actorjobs: the output cannot be written: No space left on device\n")
    assert done.returncode == 1
    nobody = shell.start(*command.split())
    assert nobody.stdout is not None
    nobody.stdout.close()
    assert nobody.wait(60) == 141


@pytest.mark.parametrize("width", [120, 160])
def test_a_long_error_does_not_squeeze_the_other_columns(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Console(width=width, record=True)
    monkeypatch.setattr("actorjobs._cli.output.console", lambda: screen)
    row = ["01a2a84f-7c1e-7000-8000-0123456789ab", "docs:extract", "dead_lettered", "1/1", "12:00:00.000Z"]
    print_table("", ["run", "job", "state", "failures", "time", "last error"], [[*row, "ValueError: refused " * 20]])
    [line] = (line for line in screen.export_text().splitlines() if "refused" in line)
    assert line.split()[:5] == row
