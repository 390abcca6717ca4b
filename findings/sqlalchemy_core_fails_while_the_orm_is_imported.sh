#!/usr/bin/env bash
# SQLAlchemy 2.1.10, CPython 3.11: while one thread first imports `sqlalchemy.orm`, another thread that uses only Core
# can fail to build a valid statement. Early in its import, the ORM registers an inspector for all objects. Core calls
# it for plain values, and it refers to an exception class that is not defined yet. Python's import lock does not help,
# because the second thread imports nothing.
#
# Observed: `select(1)` raises "AttributeError: partially initialized module 'sqlalchemy.orm.exc' has no attribute
# 'UnmappedClassError'" many times during the import, and never before or after it.
#
# Workaround: import the ORM before other threads use Core. Celery's database result backend imports it on first use.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check 'sqlalchemy==2.1.10'
"$folder/bin/python" - <<'END'
from collections import Counter
from importlib import import_module
from threading import Thread

from sqlalchemy import select

select(1)
errors = Counter()
importing = Thread(target=import_module, args=("sqlalchemy.orm",))
importing.start()
while importing.is_alive():
    try:
        select(1)
    except AttributeError as error:
        errors[str(error)] += 1
select(1)
print(dict(errors))
assert any("UnmappedClassError" in text for text in errors), "The behavior has changed."
END
