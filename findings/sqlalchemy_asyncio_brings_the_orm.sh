#!/usr/bin/env bash
# SQLAlchemy 2.1.10, CPython 3.11: importing `create_async_engine` loads all of `sqlalchemy.orm`, even if only Core is
# used. This adds several megabytes to every worker process.
#
# Observed: the ORM is loaded, and private memory is 5 to 7 MB higher than after `import sqlalchemy`.
#
# Workaround: `create_engine` accepts the same async drivers, and `sqlalchemy.util.greenlet_spawn` can run functions
# that use its connections.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check 'sqlalchemy[asyncio]==2.1.10'
"$folder/bin/python" - <<'END'
import re
import sys


def megabytes():
    with open("/proc/self/smaps_rollup") as file:
        return int(re.search(r"Private_Dirty: +(\d+)", file.read())[1]) / 1024


import sqlalchemy

before, had_orm = megabytes(), "sqlalchemy.orm" in sys.modules
from sqlalchemy.ext.asyncio import create_async_engine

more, has_orm = megabytes() - before, "sqlalchemy.orm" in sys.modules
print(f"the ORM is loaded: {had_orm}, then {has_orm}; {more:.1f} MB more")
assert (had_orm, has_orm) == (False, True) and more > 3, "The behavior has changed."
END
