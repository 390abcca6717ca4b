"""What `actorjobs migrate celery` makes of an application: `python -m benchmarks.features.celery_app DIRECTORY APP`.

APP is what `celery -A` takes, FOLDER is where that is started. `--python` is the interpreter with the application's
libraries and those of actorjobs; it gets this environment. Nothing is fetched, started or written there. The table has

- found, written, left out: tasks and schedules
- imports, type-checks: the new module
- differs: tasks and schedules whose job would do something else, with a note that says so and without. Each job is read
  back and compared with what Celery knows of its task: signature, retries, limits, priority, queue, ticks.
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
HEADS = ("application", "found", "written", "left out", "imports", "type-checks", "differs", "without a note")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("app")
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument("--verbose", action="store_true", help="also list the notes, and what has none")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        module = Path(temporary) / "moved_jobs.py"
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, (temporary, str(ROOT), os.environ.get("PYTHONPATH"))))
        }

        def run(*arguments: str) -> str:
            command = [options.python, "-m", *arguments]
            done = subprocess.run(
                command, cwd=options.folder, env=environment, capture_output=True, text=True, check=False
            )
            if done.returncode:
                sys.exit(f"{' '.join(command)}: {done.stderr[-3000:]}{done.stdout[-1000:]}")
            return done.stdout

        notes = run("actorjobs", "migrate", "celery", options.app, "--to", str(module))
        found = json.loads(run("benchmarks.features.celery_app_read", options.app).splitlines()[-1])
        checker = (sys.executable, "-m", "mypy", "--config-file=", "--python-executable", options.python)
        checked = subprocess.run(
            [*checker, "--ignore-missing-imports", "--follow-imports=silent", "--cache-dir", temporary, str(module)],
            cwd=options.folder,
            env=environment | {"MYPYPATH": f"{options.folder}:{ROOT}"},
            capture_output=True,
            text=True,
            check=False,
        )
    silent = {name: why for name, (place, why) in found["differs"].items() if not is_noted(place, notes)}
    row = (
        options.app,
        str(found["found"]),
        str(found["found"] - len(found["missing"])),
        str(len(found["missing"])),
        "yes",
        "yes" if checked.returncode == 0 else "no",
        str(len(found["differs"])),
        str(len(silent)),
    )
    print(table(HEADS, [row]))
    if options.verbose:
        print(notes, *(f"left out: {one}" for one in found["missing"]), sep="\n")
        print(*(f"without a note: {name}: {why}" for name, why in silent.items()), checked.stdout, sep="\n")


def is_noted(place: str, notes: str) -> bool:
    """Whether a line of the notes is about this place."""
    return any(re.search(rf"{re.escape(place)}\b", line) for line in notes.splitlines() if not line.startswith("to do"))


if __name__ == "__main__":
    main()
