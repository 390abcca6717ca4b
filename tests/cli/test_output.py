"""Tests for write errors on standard output and for table layout."""

from __future__ import annotations

import json
import re
import subprocess

import pytest
from rich.console import Console

from actorjobs._cli.app import COMMANDS
from actorjobs._cli.output import print_table
from tests.cli.conftest import Cli, Shell

MAIL = '{"email": "ada"}'

DISK_FULL = "actorjobs: Cannot write to standard output: No space left on device"


def run_redirected(shell: Shell, path: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    with open(path, "w") as target:
        return subprocess.run(
            shell.command(*arguments),
            cwd=shell.directory,
            env=shell.environment,
            stdout=target,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )


def read_error(line: str, *, as_json: bool) -> str:
    return f"actorjobs: {json.loads(line)['error']['message']}" if as_json else line


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_accepted_run_is_reported_when_the_disk_is_full(shell: Shell, cli: Cli, options: tuple[str, ...]) -> None:
    result = run_redirected(shell, "/dev/full", "dispatch", "mail:welcome", MAIL, *options)
    first_line, second_line = result.stderr.splitlines()
    [run] = cli.json("runs", "list")["runs"]
    assert first_line == f"actorjobs: Dispatched run {run['id']}."
    assert read_error(second_line, as_json=bool(options)) == DISK_FULL
    assert result.returncode == 1


@pytest.mark.long
@pytest.mark.parametrize("command", ["--help", "runs list", "runs list --json", "db sql"])
@pytest.mark.usefixtures("empty_store")
def test_reports_unwritable_output(shell: Shell, command: str) -> None:
    result = run_redirected(shell, "/dev/full", *command.split())
    assert read_error(result.stderr.splitlines()[-1], as_json="--json" in command) == DISK_FULL
    assert result.returncode == 1
    piped = shell.start(*command.split())
    assert piped.stdout is not None
    piped.stdout.close()
    assert piped.wait(60) == 141


@pytest.mark.parametrize("width", [120, 160])
def test_long_error_does_not_squeeze_other_columns(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Console(width=width, record=True)
    monkeypatch.setattr("actorjobs._cli.output.console", lambda: screen)
    row = ["01a2a84f-7c1e-7000-8000-0123456789ab", "docs:extract", "dead_lettered", "1", "12:00:00.000Z"]
    print_table("", ["run", "job", "state", "attempt", "at", "last error"], [[*row, "ValueError: timeout " * 20]])
    [line] = (line for line in screen.export_text().splitlines() if "timeout" in line)
    assert line.split()[:5] == row


@pytest.mark.parametrize("command", [["demo"], ["runs", "list"]])
def test_help_shows_no_type_for_flags(cli: Cli, command: list[str]) -> None:
    output = cli(*command, "--help")[1]
    assert "--help" in output
    assert "bool" not in output


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("worker", "--health-port PORT Serve /live"),
        ("runs", "or all unfinished runs and dead letters that match a filter."),
        ("runs list", "--limit LIMIT Show at most this many runs. Default: 20."),
        ("runs send", "[OPTIONS] RUN NAME [VALUE]"),
        ("privacy find", "Repeat to match any. Required."),
    ],
)
def test_help_of_subcommands_is_plain_text(cli: Cli, command: str, expected: str) -> None:
    output = cli(*command.split(), "--help")[1]
    assert expected in " ".join(output.split())
    assert not re.search("[│<]", output)
    assert max(map(len, output.splitlines())) <= 80


@pytest.mark.parametrize("arguments", [["--help"], []])
def test_help_names_every_command_on_one_screen(cli: Cli, arguments: list[str]) -> None:
    output = cli(*arguments)[1]
    lines = output.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert lines[lines.index("Commands:") + 1].startswith("  worker ")
    assert COMMANDS.keys() <= set(re.findall(r"(?:^ |,) (\w+)", output, re.MULTILINE))


def test_shell_completes_every_command(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"_ACTORJOBS_COMPLETE": "complete_bash", "COMP_WORDS": "actorjobs", "COMP_CWORD": "1"}.items():
        monkeypatch.setenv(name, value)
    assert cli()[1].split() == list(COMMANDS)
