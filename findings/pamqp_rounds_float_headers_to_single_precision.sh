#!/usr/bin/env bash
# pamqp 4.0.1 (the codec of aio-pika) and pika 1.5.2: pamqp writes a Python float in a message header as a 32-bit float,
# without a warning. A Unix time in a header, such as `time.time()`, therefore arrives up to a minute off.
#
# Expected before running: pamqp rounds the value, and pika preserves it.
# Observed: 1798305123.25 becomes 1798305152.0 with pamqp, and stays the same with pika.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check pamqp==4.0.1 pika==1.5.2
"$folder/venv/bin/python" - <<'END'
import pika.data
from pamqp import decode, encode

sent = 1798305123.25
by_pamqp = decode.field_table(encode.field_table({"at": sent}))[1]["at"]
print(f"sent {sent}, pamqp wrote {by_pamqp}")
pieces = []
pika.data.encode_table(pieces, {"at": sent})
by_pika = decode.field_table(b"".join(pieces))[1]["at"]
print(f"pika wrote {by_pika}")
if (by_pamqp, by_pika) != (1798305152.0, sent):
    raise SystemExit("The behavior has changed.")
END
