"""Check how well `actorjobs migrate celery` converts an application.

    python -m benchmarks.features.celery_app DIRECTORY APP

APP is the argument of `celery -A`, and DIRECTORY is its working directory. `--python`
is an interpreter that has the dependencies of both the application and actorjobs. It
inherits this environment. Nothing is downloaded, started or written in DIRECTORY.

The table has these columns:

- found, written, skipped: the number of tasks and schedules.
- imports, type-checks: whether the generated module does so.
- differs, without a note: the tasks and schedules whose job behaves differently, in
  total and without a migration note. Each job is imported and compared with its Celery
  task (signature, retries, limits, priority, queue and ticks).
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.reporting.report import table

ROOT = Path(__file__).parents[2]
HEADERS = ("application", "found", "written", "skipped", "imports", "type-checks", "differs", "without a note")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("app")
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument(
        "--verbose", action="store_true", help="also list the notes, and the differences that have none"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        module = Path(temporary) / "moved_jobs.py"
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, (temporary, str(ROOT), os.environ.get("PYTHONPATH"))))
        }

        def run(*arguments: str) -> str:
            command = [options.python, "-m", *arguments]
            result = subprocess.run(
                command, cwd=options.directory, env=environment, capture_output=True, text=True, check=False
            )
            if result.returncode:
                sys.exit(f"{' '.join(command)}: {result.stderr[-3000:]}{result.stdout[-1000:]}")
            return result.stdout

        notes = run("actorjobs", "migrate", "celery", options.app, "--to", str(module))
        comparison = json.loads(run("benchmarks.features.celery_app_read", options.app).splitlines()[-1])
        checker = (sys.executable, "-m", "mypy", "--config-file=", "--python-executable", options.python)
        checked = subprocess.run(
            [*checker, "--ignore-missing-imports", "--follow-imports=silent", "--cache-dir", temporary, str(module)],
            cwd=options.directory,
            env=environment | {"MYPYPATH": f"{options.directory}:{ROOT}"},
            capture_output=True,
            text=True,
            check=False,
        )
    unreported = {
        name: reason for name, (location, reason) in comparison["differs"].items() if not has_note(location, notes)
    }
    row = (
        options.app,
        str(comparison["found"]),
        str(comparison["found"] - len(comparison["missing"])),
        str(len(comparison["missing"])),
        "yes",
        "yes" if checked.returncode == 0 else "no",
        str(len(comparison["differs"])),
        str(len(unreported)),
    )
    print(table(HEADERS, [row]))
    if options.verbose:
        print(notes, *(f"skipped: {name}" for name in comparison["missing"]), sep="\n")
        print(*(f"without a note: {name}: {reason}" for name, reason in unreported.items()), checked.stdout, sep="\n")


def has_note(location: str, notes: str) -> bool:
    """Return whether a migration note mentions `location`."""
    return any(
        re.search(rf"{re.escape(location)}\b", line) for line in notes.splitlines() if not line.startswith("to do")
    )


if __name__ == "__main__":
    main()
