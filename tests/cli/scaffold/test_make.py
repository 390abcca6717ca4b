"""Tests for `actorjobs make`, which run, lint and register the generated code."""

from __future__ import annotations

import asyncio
import os
import runpy
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from actorjobs._cli.scaffold.names import parse_names
from actorjobs._cli.scaffold.paths import default_directory
from actorjobs.testing import RecordingDispatcher, fake_context
from tests.cli.conftest import Cli, Shell

REGISTERED = """
from jobs.generate_reports import dispatch_generate_reports, generate_reports

runtime = aj.Runtime(jobs=[welcome, sleep, generate_reports], queues={"reports": 4})
"""
MAX_LENGTH_NAME = "reports:" + "x" * 120
Listing = Callable[[], set[str]]


@pytest.fixture
def listing(shell: Shell) -> Listing:
    """Return a function that lists the paths created in the test's directory."""
    before = {"shop.py"}

    def list_created() -> set[str]:
        paths = {str(path.relative_to(shell.directory)) for path in shell.directory.rglob("*")}
        return {path for path in paths if "__pycache__" not in path} - before

    return list_created


def run_tool(directory: Path, *arguments: str) -> None:
    """Run a tool from this environment in `directory`, and assert that it succeeds."""
    executable = Path(sys.executable).with_name(arguments[0])
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    result = subprocess.run(
        [executable, *arguments[1:]],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def run_pytest(directory: Path) -> None:
    run_tool(directory, "pytest", "-q", "-p", "no:cacheprovider", "-o", "asyncio_default_fixture_loop_scope=function")


def test_generated_helper_dispatches_its_payload_to_the_queue(shell: Shell, cli: Cli) -> None:
    cli.json("make", "job", "reports:generate", "--queue", "reports")
    module = runpy.run_path(str(shell.directory / "jobs/generate_reports.py"))
    payload = module["Payload"](reference="r-1")
    with RecordingDispatcher() as recorded:
        asyncio.run(module["dispatch_generate_reports"]("r-1"))
    assert module["NAME"] == "reports:generate"
    recorded.assert_dispatched("reports:generate", payload, times=1, queue="reports")
    assert asyncio.run(module["generate_reports"](payload, fake_context())) == "done: r-1"


@pytest.mark.slow
def test_generated_job_passes_its_tests_and_runs(shell: Shell, cli: Cli, listing: Listing) -> None:
    status, output, errors = cli("make", "job", "reports:generate", "--queue", "reports")
    assert status == 0, errors
    assert listing() == {
        "jobs",
        "jobs/__init__.py",
        "jobs/generate_reports.py",
        "tests",
        "tests/__init__.py",
        "tests/jobs",
        "tests/jobs/__init__.py",
        "tests/jobs/test_generate_reports.py",
    }
    for expected in (
        "Wrote jobs/generate_reports.py",
        "Wrote tests/jobs/test_generate_reports.py",
        "from jobs.generate_reports import generate_reports",
        "jobs=[..., generate_reports]",
        'queues={"reports": 4}',
    ):
        assert expected in output
    run_pytest(shell.directory)
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(REGISTERED)
    run = cli.json("dispatch", "reports:generate", '{"reference": "r-7"}')
    assert shell("worker", "--burst", "-Q", "reports").returncode == 0
    shown = cli.json("runs", "show", run["id"])["run"]
    assert (shown["state"], shown["queue"], shown["result"]) == ("succeeded", "reports", "done: r-7")


@pytest.mark.long
def test_generated_test_detects_a_broken_job(shell: Shell, cli: Cli) -> None:
    changes = {
        "a": ('f"done: ', 'f"lost: '),
        "b": ('queue="default"', 'queue="other"'),
        "c": ("=reference)", '="none")'),
    }
    for name, (original, broken) in changes.items():
        cli.json("make", "job", f"reports:{name}")
        module = shell.directory / f"jobs/{name}_reports.py"
        text = module.read_text(encoding="utf-8")
        assert original in text
        module.write_text(text.replace(original, broken), encoding="utf-8")
    with pytest.raises(AssertionError, match="3 failed, 3 passed"):
        run_pytest(shell.directory)


@pytest.mark.slow
@pytest.mark.parametrize("directory", ["shop_app/jobs", "src/warehouse_of_many_goods/background/jobs", "."])
def test_generated_code_passes_ruff(cli: Cli, shell: Shell, directory: str) -> None:
    for name in ("reports:generate", "SendWelcomeEmailToNewCustomersOfOurShop", MAX_LENGTH_NAME, "a:b"):
        assert cli("make", "schedule", name, "--dir", directory, "--queue", "q.1-x_y")[0] == 0
    options = ("--isolated", "--exclude", "shop.py", ".")
    for length in ("88", "120"):
        run_tool(shell.directory, "ruff", "format", "--check", "--diff", "--line-length", length, *options)
    run_tool(shell.directory, "ruff", "check", "--select", "ASYNC,B,C4,E4,E7,E9,F,I,PT,RET,RUF,SIM,UP,W", *options)


@pytest.mark.long
def test_generated_code_passes_mypy(cli: Cli, shell: Shell) -> None:
    assert cli("make", "schedule", "SendWelcomeEmail", "--dir", "market/jobs")[0] == 0
    run_tool(shell.directory, "mypy", "--strict", "--cache-dir", os.devnull, "market", "tests")


def test_json_output_lists_files_and_registration(cli: Cli, shell: Shell) -> None:
    (shell.directory / "market").mkdir()
    (shell.directory / "market/__init__.py").touch()
    created = cli.json("make", "job", "SendWelcomeEmail", "--queue", "emails")
    assert created == {
        "files": [
            "market/jobs/__init__.py",
            "tests/__init__.py",
            "tests/jobs/__init__.py",
            "market/jobs/send_welcome_email.py",
            "tests/jobs/test_send_welcome_email.py",
        ],
        "register": {
            "import": "from market.jobs.send_welcome_email import send_welcome_email",
            "job": "send_welcome_email",
            "name": "welcome-email:send",
            "queue": "emails",
        },
    }
    assert cli.json("make", "job", "reports:generate")["files"] == [
        "market/jobs/generate_reports.py",
        "tests/jobs/test_generate_reports.py",
    ]


@pytest.mark.parametrize(
    ("argument", "job", "function"),
    [
        ("reports:generate", "reports:generate", "generate_reports"),
        ("billing.eu:invoices:send-all", "billing.eu:invoices:send-all", "send_all_billing_eu_invoices"),
        ("2fa:send", "2fa:send", "send_2fa"),
        ("class:import", "class:import", "import_class"),
        ("SendWelcomeEmail", "welcome-email:send", "send_welcome_email"),
        ("FetchHTTPPage", "http-page:fetch", "fetch_http_page"),
        ("Send2FACode", "fa-code:send2", "send2_fa_code"),
    ],
)
def test_derives_job_and_function_names(argument: str, job: str, function: str) -> None:
    names = parse_names(argument)
    assert (names.job, names.function) == (job, function)


@pytest.mark.parametrize(
    ("packages", "expected"),
    [
        ((), "jobs"),
        (("shop",), "shop/jobs"),
        (("shop", "tests", "test"), "shop/jobs"),
        (("shop", "market"), "jobs"),
        (("jobs",), "jobs"),
        (("jobs", "tests"), "jobs"),
        (("src/shop",), "src/shop/jobs"),
        (("src",), "src/jobs"),
        (("shop", "src/market"), "shop/jobs"),
    ],
)
def test_default_directory_follows_the_project_layout(tmp_path: Path, packages: tuple[str, ...], expected: str) -> None:
    for package in packages:
        (tmp_path / package).mkdir(parents=True)
        (tmp_path / package / "__init__.py").touch()
    assert default_directory(tmp_path) == Path(expected)


def test_does_not_turn_the_tests_directory_into_a_package(cli: Cli, shell: Shell, listing: Listing) -> None:
    (shell.directory / "tests").mkdir()
    assert cli("make", "job", "reports:generate")[0] == 0
    assert "tests/jobs/test_generate_reports.py" in listing()
    assert not {"tests/__init__.py", "tests/jobs/__init__.py"} & listing()


@pytest.mark.parametrize("existing", ["jobs/generate_reports.py", "tests/jobs/test_generate_reports.py"])
@pytest.mark.parametrize("is_link", [False, True])
def test_existing_files_are_not_overwritten(
    cli: Cli, shell: Shell, listing: Listing, existing: str, is_link: bool
) -> None:
    path = shell.directory / existing
    path.parent.mkdir(parents=True)
    path.symlink_to("nowhere") if is_link else path.write_text("precious", encoding="utf-8")
    before = listing()
    status, output, errors = cli("make", "job", "reports:generate")
    assert (status, output) == (2, "")
    assert errors == f"actorjobs: Cannot write {existing}: File exists.\n"
    assert listing() == before
    assert is_link or path.read_text(encoding="utf-8") == "precious"


@pytest.mark.parametrize("file", ["jobs", "tests"])
def test_failure_to_create_a_directory_leaves_no_files(cli: Cli, shell: Shell, listing: Listing, file: str) -> None:
    (shell.directory / file).touch()
    status, _, errors = cli("make", "job", "reports:generate")
    assert status == 2
    assert f"Cannot write {file}:" in errors
    assert len(errors.splitlines()) == 1
    assert listing() == {file}


@pytest.mark.skipif(os.geteuid() == 0, reason="root can write anywhere")
def test_unwritable_directory_is_reported_in_one_line(cli: Cli, shell: Shell, listing: Listing) -> None:
    (shell.directory / "jobs").mkdir(mode=0o500)
    status, _, errors = cli("make", "job", "reports:generate")
    assert (status, len(errors.splitlines())) == (2, 1)
    assert "Permission denied" in errors
    assert listing() == {"jobs"}


def test_rejects_a_symlink_that_leaves_the_project(
    cli: Cli, shell: Shell, tmp_path_factory: pytest.TempPathFactory
) -> None:
    outside = tmp_path_factory.mktemp("outside")
    (shell.directory / "away").symlink_to(outside)
    assert "is not inside" in cli("make", "job", "reports:generate", "--dir", "away/jobs")[2]
    (shell.directory / "tests").symlink_to(outside)
    assert "resolves to a path outside" in cli("make", "job", "reports:generate")[2]
    assert list(outside.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("reports",), "with a category and an action"),
        (("Cleanup",), "with a category and an action"),
        ((":generate",), "A job name must start with"),
        (("reports:",), "with a category and an action"),
        (("reports:--",), "with a category and an action"),
        (("Reports:generate",), "A job name must start with"),
        (("send welcome",), "A job name must start with"),
        (("sendWelcome",), "A job name must start with"),
        (("SendÜber",), "A job name must start with"),
        (("../x:y",), "A job name must start with"),
        (('a:b"\nimport os',), "A job name must start with"),
        (("",), "A job name must start with"),
        (("Aa" * 70,), "A job name must start with"),
        (("reports:" + "x" * 121,), "A job name must start with"),
        (("codes:2fa",), "is not a valid function name"),
        (("reports:test",), "pytest would collect"),
        (("reports:generate", "--queue", "BAD QUEUE"), "A queue name must start with"),
        (("reports:generate", "--queue", ""), "A queue name must start with"),
        (("reports:generate", "--queue", "amq.x"), "amq."),
        (("reports:generate", "--dir", ""), "--dir must be a directory"),
        (("reports:generate", "--dir", "a\0b"), "--dir must be a directory"),
        (("reports:generate", "--dir", ".."), "is not inside"),
        (("reports:generate", "--dir", "jobs/../../x"), "is not inside"),
        (("reports:generate", "--dir", "/tmp"), "is not inside"),
        (("reports:generate", "--dir", "class/jobs"), "'class' is not a valid package name"),
        (("reports:generate", "--dir", "my-app/jobs"), "'my-app' is not a valid package name"),
        (("reports:generate", "--dir", "jöbs"), "is not a valid package name"),
        (("reports:generate", "--dir", "json/jobs"), "would shadow"),
        (("reports:generate", "--dir", "actorjobs"), "would shadow"),
        (("reports:generate", "--dir", "shop/jobs"), "would shadow shop.py"),
        (("reports:generate", "--dir", "x" * 300), "Cannot write"),
        pytest.param(("reports:generate", "--dir", "x/" * 3000), "Cannot write", marks=pytest.mark.slow),
    ],
)
def test_invalid_input_is_reported_in_one_line_and_writes_nothing(
    cli: Cli, listing: Listing, arguments: tuple[str, ...], expected: str
) -> None:
    status, output, errors = cli("make", "job", *arguments)
    assert (status, output) == (2, ""), errors
    assert expected in errors
    assert len(errors.splitlines()) == 1
    assert listing() == set()


def test_does_not_shadow_a_module_of_the_same_name(cli: Cli, shell: Shell) -> None:
    package = shell.directory / "market"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "jobs.py").touch()
    assert "would shadow jobs.py" in cli("make", "job", "reports:generate")[2]
    assert cli("make", "job", "reports:generate", "--dir", "market/tasks")[0] == 0
    (package / "tasks/generate_invoices").mkdir()
    assert (
        "The directory market/tasks/generate_invoices would shadow"
        in cli("make", "job", "invoices:generate", "--dir", "market/tasks")[2]
    )
