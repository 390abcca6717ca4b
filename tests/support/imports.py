"""Find out which modules a program imports."""

import os
import subprocess
import sys

LIBRARIES = {"opentelemetry", "pydantic", "sqlalchemy"}


def find_imports(code: str, *arguments: str, status: int = 0, **variables: str) -> set[str]:
    """Run code in a new interpreter, and return the modules that it has loaded at exit."""
    program = f"import atexit, sys; atexit.register(lambda: print('', *sys.modules))\n{code}"
    result = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == status, result.stderr
    return set(result.stdout.splitlines()[-1].split())
