"""Run tests in a temporary copy of the repository, so that a mutant never reaches the real one."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.project.mutation.mutants import Mutant
from tests.project.mutation.plugin import FAILURE, SELECTION

TEST_TIMEOUT_SECONDS = 30
"""The time after which a test counts as hung."""
BATCH_TIMEOUT_SECONDS = 300
"""The time after which pytest counts as hung, for example while it tears down a test."""


class Checkout:
    def __init__(self, original: Path, root: Path) -> None:
        self.root = root
        command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
        for name in subprocess.check_output(command, cwd=original, text=True).split("\0"):
            if (original / name).is_file():
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(original / name, root / name)
        self._environment = os.environ | {"PYTHONPATH": str(root)}

    def measure_coverage(self, arguments: Sequence[str], data_file: Path) -> None:
        """Record which tests execute each line of the package.

        Raises:
            CalledProcessError: A test failed, so its failure would say nothing about a mutant.
        """
        command = [sys.executable, "-m", "pytest", "-q", "--cov", "--cov-context=test", "--cov-report=", *arguments]
        subprocess.run(command, cwd=self.root, env=self._environment, stdout=sys.stderr, check=True)
        shutil.copy(self.root / ".coverage", data_file)

    @contextmanager
    def mutate(self, mutant: Mutant) -> Generator[None]:
        self._write(mutant.path, mutant.apply())
        try:
            yield
        finally:
            self._write(mutant.path, mutant.source)

    def find_failure(self, tests: Sequence[str]) -> str | None:
        """Run the tests in order, and describe the first failure."""
        (self.root / SELECTION).write_text("\n".join(tests), encoding="utf-8")
        (self.root / FAILURE).unlink(missing_ok=True)
        files = sorted({test.partition("::")[0] for test in tests})
        options = ["-x", "--tb=no", f"--timeout={TEST_TIMEOUT_SECONDS}", "-p", "tests.project.mutation.plugin"]
        process = subprocess.Popen(
            [sys.executable, "-m", "pytest", *options, *files],
            cwd=self.root,
            env=self._environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            status = process.wait(BATCH_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            return "a timeout"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            return None
        if (self.root / FAILURE).exists():
            return (self.root / FAILURE).read_text(encoding="utf-8")
        return f"an error outside a test (exit status {status})"

    def _write(self, path: Path, source: str) -> None:
        (self.root / path).write_text(source, encoding="utf-8")
        # Python would reuse the bytecode if the file has the same size and was written in the same second.
        for cached in (self.root / path.parent).glob(f"__pycache__/{path.stem}.*"):
            cached.unlink()
