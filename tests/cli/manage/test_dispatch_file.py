"""`dispatch --file` dispatches all of a file or none of it, and reports where a failure has left off."""

from __future__ import annotations

import errno
import io
import json
from pathlib import Path
from typing import Any

import pytest

from actorjobs._admin.operators.dispatch import AuditedDispatcher
from actorjobs._cli.manage import payload_file
from actorjobs._codec import MAX_SIZE
from actorjobs.errors import StoreUnavailable
from tests.cli.conftest import Cli

pytestmark = pytest.mark.usefixtures("app")

APP = """
from pydantic import RootModel

import actorjobs as aj

def initial(payload):
    return payload["name"][0]

@aj.job("greet", max_size=1024, limits=[aj.Concurrency(1, by=initial)])
async def greet(name: str) -> None: ...

@aj.job("once", unique=aj.Unique(on_conflict="raise"))
async def once(name: str) -> None: ...

@aj.job("add")
async def add(numbers: RootModel[list[int]]) -> None: ...

runtime = aj.Runtime(store="sqlite:///actorjobs.db", jobs=[greet, once, add])
"""
ADA = '{"name": "Ada"}'
RENE = '{"name": "René"}'
GREET = ("dispatch", "greet", "--file", "rows.jsonl")


@pytest.fixture
def app(cli: Cli, empty_store: None) -> None:
    Path("shop.py").write_text(APP, encoding="utf-8")


def save(*lines: str, encoding: str = "utf-8") -> None:
    Path("rows.jsonl").write_bytes("\r\n".join(lines).encode(encoding))


def count_runs(cli: Cli) -> int:
    return len(cli.json("runs", "list")["runs"])


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "invalid",
    ['{"name": 1}', "not json", '{"name": "a", "name": "b"}', '{"name": ""}', json.dumps({"name": "a" * 1024})],
    ids=["model", "syntax", "duplicate key", "limit key", "max_size"],
)
def test_invalid_line_stops_the_whole_file(cli: Cli, monkeypatch: pytest.MonkeyPatch, invalid: str) -> None:
    monkeypatch.setattr(payload_file, "CHUNK_SIZE", 1)
    save(ADA, "", invalid, RENE)
    status, output, errors = cli(*GREET)
    assert (status, count_runs(cli)) == (2, 0)
    assert "Nothing was dispatched" in output
    assert errors.startswith("Line 3: ")

    report = cli.json(*GREET, "--skip-invalid")
    assert (report["accepted"], report["rejected_count"], report["next_line"], count_runs(cli)) == (2, 1, None, 2)


@pytest.mark.slow
def test_standard_input_may_have_a_byte_order_mark(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{RENE}\r\n{ADA}\r\n".encode("utf-8-sig"))))
    assert cli.json("dispatch", "greet", "--file", "-")["accepted"] == 2
    assert {run["payload"]["name"] for run in cli.json("runs", "list")["runs"]} == {"Ada", "René"}


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("lines", "encoding", "cause"),
    [
        ([ADA, RENE], "cp1252", "rows.jsonl (line 2): it is not valid UTF-8. Save it as UTF-8."),
        ([ADA, RENE], "utf-16", "Save it as UTF-8."),
        (["", "[", f"{ADA},", RENE, "]"], "utf-8-sig", "got a JSON array. To convert a JSON array, run: jq"),
        (["[]"], "utf-8", "got a JSON array"),
    ],
)
def test_file_in_another_format_is_never_partly_read(cli: Cli, lines: list[str], encoding: str, cause: str) -> None:
    save(*lines, encoding=encoding)
    status, _, errors = cli(*GREET, "--skip-invalid")
    assert (status, count_runs(cli)) == (2, 0)
    assert cause in errors


@pytest.mark.slow
def test_payload_can_be_a_list(cli: Cli) -> None:
    save("[1, 2]", "[3]")
    assert cli.json("dispatch", "add", "--file", "rows.jsonl")["accepted"] == 2


@pytest.mark.slow
def test_only_the_first_errors_are_listed(cli: Cli) -> None:
    save(*["{}"] * 30)
    report = cli.json(*GREET, status=2)
    assert ([entry["line"] for entry in report["rejected"]], report["rejected_count"]) == (list(range(1, 21)), 30)


@pytest.mark.slow
def test_file_without_a_valid_line_fails_despite_skip_invalid(cli: Cli) -> None:
    save("{}", "Ada,36")
    assert cli.json(*GREET, "--skip-invalid", status=2)["rejected_count"] == 2


@pytest.mark.slow
def test_long_line_is_rejected_as_one_line(cli: Cli) -> None:
    longest = ADA[:-1].ljust(MAX_SIZE - 1) + "}"
    save(longest, " " * 3 * MAX_SIZE + ADA, "?", RENE, encoding="utf-8-sig")
    [rejection] = cli.json(*GREET, status=2)["rejected"]
    assert "at most 4,194,304 bytes" in rejection["reason"]

    report = cli.json(*GREET, "--skip-invalid")
    assert (report["accepted"], [entry["line"] for entry in report["rejected"]]) == (2, [2, 3])


@pytest.mark.slow
def test_full_temporary_directory_is_named(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    class FullDisk(io.BytesIO):
        def write(self, _: object, /) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(payload_file, "TemporaryFile", lambda: io.BufferedRandom(FullDisk()))
    save(ADA)
    status, _, errors = cli(*GREET)
    assert (status, count_runs(cli)) == (2, 0)
    assert "temporary file: No space left on device" in errors


def test_conflict_names_the_first_line_that_was_not_dispatched(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload_file, "CHUNK_SIZE", 2)
    save(ADA, RENE, "", '{"name": "Grace"}', ADA)
    report = cli.json("dispatch", "once", "--file", "rows.jsonl", status=1)
    assert (report["accepted"], report["next_line"], report["uncertain"], count_runs(cli)) == (2, 4, None, 2)

    save('{"name": "Alan"}', "", RENE)
    assert "Line 3: " in cli("dispatch", "once", "--file", "rows.jsonl")[2]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("may_have_committed", "advice"),
    [
        (
            True,
            "Lines 3 to 4 may have been dispatched, so check `actorjobs runs list`. Nothing was dispatched from line 5",
        ),
        (False, "rejected. Nothing was dispatched from line 3 onward."),
    ],
)
def test_outage_reports_what_may_have_committed(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, may_have_committed: bool, advice: str
) -> None:
    dispatch = AuditedDispatcher.dispatch
    error = StoreUnavailable("The connection was lost.")
    error.may_have_committed = may_have_committed

    async def fail_second_chunk(self: AuditedDispatcher, runtime: Any, envelopes: Any) -> Any:
        if envelopes[0].payload["name"] == "René":
            raise error
        return await dispatch(self, runtime, envelopes)

    monkeypatch.setattr(payload_file, "CHUNK_SIZE", 2)
    monkeypatch.setattr(AuditedDispatcher, "dispatch", fail_second_chunk)
    save(ADA, ADA, RENE, RENE, ADA)
    status, output, _ = cli(*GREET)
    assert (status, count_runs(cli)) == (1, 2)
    assert output.startswith("2 runs accepted")
    assert advice in output
