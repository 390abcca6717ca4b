"""Run code that changes the state of the whole process."""

import inspect
import subprocess
import sys


def run_python(code: str, *options: str) -> list[str]:
    result = subprocess.run([sys.executable, *options, "-c", inspect.cleandoc(code)], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.split()
