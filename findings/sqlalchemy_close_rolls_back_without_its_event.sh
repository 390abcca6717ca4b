#!/usr/bin/env bash
# SQLAlchemy 2.1.10: closing a session rolls back its open transaction, but fires only `after_transaction_end`, not
# `after_rollback` or `after_soft_rollback`. Also, a connection's `commit` event fires before the commit, when other
# connections cannot see the rows yet. Code that relies on these events to send messages after a commit loses some or
# sends them too early.
#
# Observed: `close: after_transaction_end`, `rows for others at the commit event: 0`.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check sqlalchemy==2.1.10
cd "$folder"
bin/python - <<'END'
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import Session

engine = create_engine("sqlite:///shop.db")
INSERT = text("INSERT INTO orders VALUES (1)")


def rows():
    with engine.connect() as other:
        return other.execute(text("SELECT count(*) FROM orders")).scalar()


with engine.begin() as connection:
    connection.execute(text("CREATE TABLE orders (id int)"))

session, called, seen = Session(engine), [], []
for name in ("after_commit", "after_rollback", "after_soft_rollback", "after_transaction_end"):
    event.listen(session, name, lambda *_, name=name: called.append(name))

session.execute(INSERT)
session.close()
print("close:", *called)
assert rows() == 0 and called == ["after_transaction_end"], "The behavior has changed."

session.execute(INSERT)
event.listen(session.connection(), "commit", lambda _: seen.append(rows()))
session.commit()
print("rows for others at the commit event:", *seen)
assert seen == [0] and rows() == 1, "The behavior has changed."
END
