#!/usr/bin/env bash
# SQLAlchemy 2.1.10: after a listener with once=True has fired, adding the same function again has no effect and raises no
# error. The spent listener stays registered, so the new one counts as a duplicate. We expected it to fire once more.
#
# Observed: three rounds of listen() and commit() on one connection call the function once. With a new functools.partial
# in each round, they call it three times.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install --quiet --disable-pip-version-check SQLAlchemy==2.1.10
"$directory/venv/bin/python" - <<'END'
from functools import partial

from sqlalchemy import create_engine, event


def count_calls(wrap):
    calls = []

    def on_commit(connection):
        calls.append(connection)

    with create_engine("sqlite://").connect() as connection:
        for _ in range(3):
            event.listen(connection, "commit", wrap(on_commit), once=True)
            connection.exec_driver_sql("SELECT 1")
            connection.commit()
    return len(calls)


counts = count_calls(lambda function: function), count_calls(partial)
print("Calls with the same function: {}. With a new partial: {}.".format(*counts))
assert counts == (1, 3), "The behavior has changed."
END
