#!/usr/bin/env bash
# SQLAlchemy 2.1.10 on CPython 3.11: `Record(**values)` is several times slower if the keys are the names of columns.
#
# `column.name` is of a subclass of `str`. CPython finds a keyword's parameter by identity, and else compares it with one
# parameter after the other. So the time grows with the square of the columns. `str(name)` does not help alone: the plain
# copy has to be interned.
# Seen with 50 columns: "column names take more than twice as long as interned ones: True", and the same for plain copies.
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
