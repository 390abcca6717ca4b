#!/usr/bin/env bash
# CPython 3.12 from conda-forge on Linux: `os.posix_spawn(..., setsid=True)` raises NotImplementedError even if the
# system supports it, because these builds target a glibc older than 2.26, which added it. The same CPython supports it
# when built on a current system.
#
# `subprocess.Popen(..., start_new_session=True)` works in both.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install CPython from conda-forge."; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  python=3.12 > /dev/null
"$folder/env/bin/python" - <<'END'
import os
import platform
import subprocess
import sys

command = [sys.executable, "-c", "pass"]
print(f"CPython {platform.python_version()}, built for {platform.libc_ver()}, runs with {os.confstr('CS_GNU_LIBC_VERSION')}")
try:
    os.posix_spawn(command[0], command, os.environ, setsid=True)
except NotImplementedError as error:
    print(f"posix_spawn with setsid: NotImplementedError: {error}")
else:
    sys.exit("The behavior has changed.")
assert subprocess.run(command, start_new_session=True, check=True).returncode == 0
print("subprocess with start_new_session: works")
END
