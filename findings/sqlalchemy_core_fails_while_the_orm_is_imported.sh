#!/usr/bin/env bash
# SQLAlchemy 2.1.10, CPython 3.11: while one thread imports `sqlalchemy.orm` for the first time, another thread that uses only Core, and imports
# nothing, gets an error from building a valid statement. Early in its import the ORM registers an inspector for all objects. Core calls that for
# plain values, and it names an exception class that is defined only later. Python's import lock does not help, because the second thread does not import.
#
# Seen: `select(1)` raises "AttributeError: partially initialized module 'sqlalchemy.orm.exc' has no attribute 'UnmappedClassError'" many times
# during the import, and never before or after it.
# Around it: import the ORM before other threads use Core. Celery's database result backend imports it at its first use.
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
assert any("UnmappedClassError" in text for text in errors), "this has changed"
END
