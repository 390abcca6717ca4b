#!/usr/bin/env bash
# promql-parser 0.12.0 on Python 3.15.1: the import raises RuntimeError where warnings are errors, as in many test suites.
#
# A wheel that is built for 3.15 should import as it does on 3.14. However, 3.15 deprecates extension types that fill a
# slot twice, and MatchOp has two Py_tp_repr slots. The message is only "An error occurred while initializing class
# MatchOp", with the DeprecationWarning as its cause. Needs micromamba.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create -qy -p "$directory/python" --override-channels -c conda-forge python=3.15.1 pip
python=$directory/python/bin/python
"$python" -m pip install -q --disable-pip-version-check promql-parser==0.12.0

"$python" -W ignore -c 'import promql_parser'
"$python" -W error - <<'PY'
try:
    import promql_parser
except RuntimeError as error:
    print(f"{error!r}, caused by {error.__cause__!r}")
    assert "multiple Py_tp_repr" in str(error.__cause__)
else:
    raise SystemExit("The import no longer warns.")
PY
