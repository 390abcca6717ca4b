#!/usr/bin/env bash
# SQLAlchemy 2.1.10, CPython 3.11: `Record(**values)` is several times slower if the keys are column names.
#
# `column.name` is an instance of a `str` subclass. CPython matches a keyword to its parameter by identity, and falls
# back to comparing it with each parameter, so the time is quadratic in the number of columns. `str(name)` is not
# enough: the copy must also be interned.
#
# Observed with 50 columns: "column names take more than twice as long as interned ones: True". Plain copies are slow
# too.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check sqlalchemy==2.1.10

"$folder/venv/bin/python" - <<'PY'
import sys
import time
import timeit
from dataclasses import make_dataclass

from sqlalchemy import Column, Integer, MetaData, Table

table = Table("wide", MetaData(), *(Column(f"field_{number}", Integer) for number in range(50)))
Record = make_dataclass("Record", [f"field_{number}" for number in range(50)])


def microseconds(key):
    values = {key(column.name): 1 for column in table.c}
    return min(timeit.repeat(lambda: Record(**values), timer=time.process_time, number=1000, repeat=9)) * 1000


interned = microseconds(lambda name: sys.intern(str(name)))
for what, key in (("column names", lambda name: name), ("plain copies", str)):
    took = microseconds(key)
    print(f"{what} take more than twice as long as interned ones: {took > 2 * interned} ({took:.1f}, {interned:.1f} µs)")
    assert took > 2 * interned
PY
