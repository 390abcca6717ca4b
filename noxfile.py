"""The stages of `scripts/test`, and the other development tasks. Pass arguments after `--`.

A stage runs in the current environment, which `scripts/test` creates. A task installs its dependencies into `.venv`.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from glob import glob
from pathlib import Path

import nox
from nox.command import CommandFailed

nox.options.default_venv_backend = "none"
nox.options.sessions = ["lint", "quick"]

PYTHONS = nox.project.python_versions(nox.project.load_toml())
QUICK_SERVERS = ["postgres", "mariadb", "rabbitmq"]
PARALLEL = ["-n", "4", "--dist", "worksteal"]

# Everything that a new Python or server can affect: asyncio, annotations, signals, subprocesses, sqlite3, packaging.
NEWEST_TESTS = """
    admin brokers codec compat engine isolation jobs tasks testing worker test_*.py
    features/actors features/batches features/chains features/chunks features/debugging features/dependencies
    features/deploys features/dispatch features/duplicates features/encryption features/limits features/payloads
    features/schedules features/tenants features/transactions
    integrations/django runtime/test_*.py runtime/external runtime/embedding/test_loops.py model/test_cron.py
    model/test_lifecycle.py model/test_poison.py model/test_retry.py model/test_stored_keys.py
    store/test_conformance.py store/backends/sqlite/test_sqlite.py store/limits/test_partition_claims.py
    project/compatibility/releases project/compatibility/test_snapshots.py project/packaging project/benchmarks
    project/docs/test_clients.py project/docs/test_publishers.py
    project/docs/test_pages.py::test_every_code_block_works[docs/integrations/django.md]
    system/test_crash.py::test_no_run_is_lost_on_rabbitmq
"""
# The few long server tests that also run there: RabbitMQ's limits, policies and order of events, other clients, an
# upgrade and crashes.
NEWEST_LONG_TESTS = """
    brokers/rabbitmq/hosted project/compatibility/releases/test_upgrade.py project/docs/test_clients.py
    project/docs/test_publishers.py system/test_crash.py::test_no_run_is_lost_on_rabbitmq
    brokers/rabbitmq/test_membership_on_node.py
    runtime/external/test_order.py::test_events_keep_their_order_through_deploys_while_the_leader_scans
"""
# A sample of NEWEST_TESTS, for the versions between the oldest and the newest Python.
MATRIX_TESTS = """
    codec/test_error_info.py compat engine/test_execution.py isolation/test_isolation.py jobs/declare/test_classes.py
    jobs/declare/test_function.py runtime/embedding/test_loops.py store/backends/sqlite/test_sqlite.py tasks
    test_errors.py
"""
# The tests that depend most on libraries.
LOWEST_TESTS = """
    brokers/rabbitmq/test_session.py cli/test_cli.py compat integrations/django integrations/test_asgi.py
    store/backends/postgres/test_postgres.py store/backends/sqlite/test_sqlite.py store/test_servers.py
    telemetry/metrics/test_prometheus.py telemetry/tracing/test_relations.py
"""


@nox.session
def lint(session: nox.Session) -> None:
    """Run Ruff and check the import contracts."""
    lint_imports = [str(Path(sys.executable).with_name("lint-imports")), "--no-logo"]
    run(session, python("ruff", "check", "."), python("ruff", "format", "--check", "."), lint_imports)


@nox.session
def mypy(session: nox.Session) -> None:
    """Run mypy and check the format of the templates."""
    session.env["ACTORJOBS_VENV"] = sys.prefix
    paths = ["actorjobs", "benchmarks", "examples", "tests/project/typing", "noxfile.py"]
    run(session, python("mypy", "--strict", *paths), ["scripts/tasks/format-web", "--check"])


@nox.session
def checks(session: nox.Session) -> None:
    """Run pyright, and then the lint and mypy sessions."""
    session.notify("lint")
    session.notify("mypy")
    session.env["PYRIGHT_PYTHON_IGNORE_WARNINGS"] = "1"
    commands = [python("pyright", "--pythonpath", sys.executable)]
    # Without Node.js on PATH, pyright would download it from nodejs.org. Install it from PyPI instead.
    if not succeeds("node --version"):
        commands.insert(0, python("pip", "install", "--quiet", "pyright[nodejs]"))
    run(session, *commands)


@nox.session
def quick(session: nox.Session) -> None:
    """Run the quick tests on SQLite."""
    # Every process collects the whole suite, so more than a few gain little.
    parallel = ["-n", "logical", "--maxprocesses", "4", "--dist", "worksteal"]
    run_pytest(session, "-q", *parallel, "-m", "not (slow or server or long)")


@nox.session
def slow(session: nox.Session) -> None:
    """Run the quick and slow tests on SQLite."""
    run_pytest(session, *PARALLEL, "-m", "not server and not long")


@nox.session
def servers(session: nox.Session) -> None:
    """Run the quick tests on PostgreSQL, MariaDB, RabbitMQ, and Chromium."""
    with use_servers(session, *QUICK_SERVERS):
        install_browser(session)
        run_pytest(session, *PARALLEL, "-m", "server and not long")


@nox.session
def long(session: nox.Session) -> None:
    """Run the long tests on all servers (needs root on Debian)."""
    with use_all_servers(session):
        run_pytest(session, "-n", "5", "--dist", "loadgroup", "-m", "long")


@nox.session
def newest(session: nox.Session) -> None:
    """Run a selection on the newest Python, servers, and libraries."""
    session.env.update(ACTORJOBS_NEWEST="1", ACTORJOBS_RESOLUTION="newest", ACTORJOBS_VENV=f"{sys.prefix}-newest")
    # Litestream comes from micromamba, which the newest Python's /usr does not have.
    litestream = "tests/admin/test_erasure_with_readers.py::test_finishes_beside_litestream"
    selections = [
        select("long and server", NEWEST_LONG_TESTS),
        [*select("not (long and server)", NEWEST_TESTS), "--deselect", litestream],
    ]
    if session.posargs:
        selections = [session.posargs]
    with use_all_servers(session):
        run(session, *(pytest_on(PYTHONS[-1], selection) for selection in selections))


@nox.session
def matrix(session: nox.Session) -> None:
    """Run some server tests on the Pythons between the oldest and the newest, or those in $ACTORJOBS_MATRIX."""
    session.env["ACTORJOBS_GROUP"] = "full"
    selection = select("(slow or server or long) and not (long and server)", MATRIX_TESTS)
    versions = os.environ.get("ACTORJOBS_MATRIX", "").split() or PYTHONS
    if not session.posargs:  # The other sessions cover the oldest and the newest.
        versions = [version for version in versions if version not in (PYTHONS[0], PYTHONS[-1])]
    commands = [pytest_on(version, session.posargs or selection) for version in versions]
    with use_servers(session, *QUICK_SERVERS):
        run(session, *commands)


@nox.session
def lowest(session: nox.Session) -> None:
    """Run a selection with the oldest libraries that pyproject.toml allows."""
    session.env.update(ACTORJOBS_RESOLUTION="lowest", ACTORJOBS_VENV=f"{sys.prefix}-lowest")
    with use_servers(session, *QUICK_SERVERS):
        run(session, ["scripts/test", *(session.posargs or select("not (long and server)", LOWEST_TESTS))])


@nox.session(name="all")
def all_stages(session: nox.Session) -> None:
    """Run the checks and all tests, except on Windows (needs root on Debian)."""
    for name in ("checks", "lint", "mypy", "slow", "servers", "long", "newest", "matrix", "lowest"):
        session.notify(name)


@nox.session
def windows(session: nox.Session) -> None:
    """Run mypy for Windows, and a selection on Python for Windows under Wine."""
    check = python("mypy", "--strict", "--platform", "win32", "--cache-dir", ".mypy_cache/win32", "actorjobs")
    tests = ["scripts/install/wine", "-m", "pytest", *(session.posargs or ["@tests/system/portability/selection.txt"])]
    commands = [tests] if session.posargs else [check, tests]
    with use_servers(session, "postgres", "rabbitmq"):
        run(session, ["scripts/install/wine", "--version"])
        run(session, *commands)


@nox.session
def release(session: nox.Session) -> None:
    """Build and test the release files, in dist/ or the given new directory."""
    run(session, ["scripts/tasks/release", *session.posargs])


@nox.session
def fresh(session: nox.Session) -> None:
    """Run the demo and the quick tests on the given Python, in a copy of the checkout and as a non-root user."""
    run(session, ["scripts/tasks/fresh", *session.posargs])


@nox.session(name="format")
def format_code(session: nox.Session) -> None:
    """Format the code, templates, and CSS, and apply lint fixes."""
    run_task(session, "-m", "ruff", "format", ".")
    run_task(session, "-m", "ruff", "check", "--fix", ".")
    run(session, ["scripts/tasks/format-web"])


@nox.session
def lock(session: nox.Session) -> None:
    """Update uv.lock after a change to pyproject.toml. `-- --upgrade` upgrades the dependencies."""
    script = """[ -x "$python" ] || make_venv ''; install_uv; uv lock --python "$python" "$@" """
    run(session, bash(script, *session.posargs))


@nox.session
def docs(session: nox.Session) -> None:
    """Regenerate the derived pages and the Grafana dashboards."""
    run_task(session, "docs/generate.py")
    run_task(session, "deploy/grafana/generate.py")


@nox.session
def site(session: nox.Session) -> None:
    """Build the documentation site into site/. `-- serve` previews it."""
    run(session, ["scripts/tasks/site", *session.posargs])


@nox.session
def snapshots(session: nox.Session) -> None:
    """Regenerate the snapshots of the public API, messages, OpenAPI document, and metrics."""
    run_task(session, "-m", "tests.project.compatibility.contracts")


@nox.session
def screenshots(session: nox.Session) -> None:
    """Retake the screenshots of the dashboard."""
    install_browser(session)
    session.env["PYTHONPATH"] = "."
    run_task(session, "docs/screenshots.py", group="full")


@nox.session
def requirements(session: nox.Session) -> None:
    """Check that every requirement in docs/dev/requirements.md cites a test that `scripts/test` runs."""
    run_task(session, "-m", "tests.project.docs.requirements")


@nox.session
def mutate(session: nox.Session) -> None:
    """Measure how many random bugs the tests catch. `-- --help` lists the options."""
    export_server_urls(session)
    run_task(session, "-m", "tests.project.mutation", *session.posargs, group="mutation")


@nox.session
def simulate(session: nox.Session) -> None:
    """Check the guarantees against random scenarios. `-- --help` lists the options."""
    run_task(session, "-m", "tests.simulation", *session.posargs)


@nox.session
def sequences(session: nox.Session) -> None:
    """Check every short sequence of operator commands. `-- --help` lists the options."""
    run_task(session, "-m", "tests.simulation.sequences", *session.posargs)


@nox.session(name="soak-faults")
def soak_faults(session: nox.Session) -> None:
    """Inject 1,000 random faults under a mixed workload (30 minutes, needs root on Debian)."""
    run_task(session, "-m", "benchmarks.faults.soak", *session.posargs)


@nox.session
def bench(session: nox.Session) -> None:
    """Measure throughput on SQLite, PostgreSQL, and MariaDB, with and without RabbitMQ."""
    run_benchmark(session, "benchmarks")


@nox.session(name="bench-faults")
def bench_faults(session: nox.Session) -> None:
    """Remeasure the actorjobs rows of the fault tables (needs root on Debian)."""
    systems = ["actorjobs", "actorjobs-sync", "actorjobs-lease", "actorjobs-continue", "actorjobs-wait"]
    results = "benchmarks/results/faults.json"
    options = ["--repeat", "2", "--write", "--systems", *systems, "--base", results, "--output", results]
    run_task(session, "-m", "benchmarks.faults", *options, *session.posargs)


@nox.session(name="bench-peers")
def bench_peers(session: nox.Session) -> None:
    """Compare with other systems, which are installed into .bench (1 to 2 hours)."""
    run_task(session, "-m", "benchmarks.peers", "--install")
    run_benchmark(session, "benchmarks.peers", "--json", ".bench/peers.json")


@nox.session(name="bench-profile")
def bench_profile(session: nox.Session) -> None:
    """Measure the CPU time of each stage of a run."""
    run_benchmark(session, "benchmarks.profile")


def run(session: nox.Session, *commands: Sequence[str]) -> None:
    """Run every command, and then fail the session if any of them failed."""
    failure = None
    for command in commands:
        try:
            # By default, nox kills an interrupted command before it can clean up.
            session.run(*command, stderr=None, interrupt_timeout=None)
        except CommandFailed as error:
            failure = error
    if failure is not None:
        raise failure


def run_pytest(session: nox.Session, *selection: str) -> None:
    """Run pytest with the user's arguments, or else with the selection."""
    run(session, python("pytest", *(session.posargs or selection)))


def run_task(session: nox.Session, *arguments: str, group: str = "dev") -> None:
    """Run the development environment's Python, after installing the dependency group."""
    run(session, bash(f'use_environment {group}; exec "$python" "$@"', *arguments))


def run_benchmark(session: nox.Session, module: str, *arguments: str) -> None:
    """Run a module with the servers that are available."""
    script = 'use_environment dev; with_services "$python" -m "$@"'
    run(session, bash(script, module, *arguments, *session.posargs))


def bash(script: str, *arguments: str) -> list[str]:
    """Return the command for a script that uses the functions of scripts/_env."""
    return ["bash", "-euo", "pipefail", "-c", f"source scripts/_env; {script}", "bash", *arguments]


def python(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", module, *arguments]


def pytest_on(version: str, arguments: Sequence[str]) -> list[str]:
    """Return the command for pytest on an installed Python, or else on the one from Debian unstable."""
    command = ["scripts/test", "--python", version, *arguments]
    if succeeds(f"source scripts/_env && find_python {version}"):
        return command
    return ["scripts/install/newest", f"python{version}", *command]


def succeeds(script: str) -> bool:
    return subprocess.run(["bash", "-c", script], capture_output=True, check=False).returncode == 0


def select(markers: str, patterns: str) -> list[str]:
    """Return the pytest arguments for paths, glob patterns, and test IDs that are relative to `tests`."""
    arguments = [*PARALLEL, "-q", "-m", markers]
    for pattern in patterns.split():
        arguments += sorted(glob(f"tests/{pattern}")) or [f"tests/{pattern}"]
    return arguments


@contextmanager
def use_servers(session: nox.Session, *names: str) -> Iterator[None]:
    """Start the servers that are not running, export the URLs, and stop the same servers afterward."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # Clean up as on Ctrl-C, but respect nohup.
            signal.signal(number, signal.default_int_handler)
    env = get_environment(session)
    # An interrupted setup could leave a server half installed, so shield it from Ctrl-C and let it finish.
    setup = subprocess.Popen(
        ["scripts/services", "up", *names], env=env, stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    try:
        if setup.wait() != 0:
            session.error("a server is missing, so the tests did not run. See above for the remedy")
        export_server_urls(session)
        yield
    finally:
        started, _ = setup.communicate()
        if started:
            subprocess.run(["scripts/services", "down", *started.split()], env=env, capture_output=True, check=True)


@contextmanager
def use_all_servers(session: nox.Session) -> Iterator[None]:
    """Provide every server and program that the long tests need."""
    with use_servers(session, *QUICK_SERVERS, "mysql", "valkey"):
        install_browser(session)
        installers = [[f"scripts/install/{name}"] for name in ("prometheus", "seaweedfs", "clusters")]
        installers += [["scripts/install/newest", name, "true"] for name in ("pgbouncer", "victoriametrics")]
        run(session, *installers)
        yield


def export_server_urls(session: nox.Session) -> None:
    env = get_environment(session)
    exports = subprocess.run(["scripts/services", "env"], env=env, capture_output=True, text=True, check=False)
    session.env.update(dict(word.split("=", 1) for word in shlex.split(exports.stdout) if word != "export"))


def get_environment(session: nox.Session) -> dict[str, str]:
    return {name: value for name, value in {**os.environ, **session.env}.items() if value is not None}


def install_browser(session: nox.Session) -> None:
    path = session.run("scripts/install/browser", silent=True, stderr=None, interrupt_timeout=None)
    if path:
        session.env["ACTORJOBS_TEST_BROWSER"] = path.strip()
