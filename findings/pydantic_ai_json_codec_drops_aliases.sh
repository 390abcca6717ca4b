#!/usr/bin/env bash
# pydantic-ai-slim 2.82.0: a tool result that has passed through JSON_CODEC reads differently to the model.
#
# Guess: the codec for durable backends preserves what the model sees, because a replay should be invisible.
# Observed: a plain result is sent with aliases and base64 bytes. The codec stores field names and UTF-8 text instead.
#
#   plain:    {"user":{"userName":"ada"},"data":"aGVsbG8="}
#   recorded: {"user":{"user_name":"ada"},"data":"hello"}
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory"
"$directory/bin/pip" -q --disable-pip-version-check install --no-compile pydantic-ai-slim==2.82.0 pydantic==2.14.4

"$directory/bin/python" -I - <<'PYTHON'
from pydantic import BaseModel, Field
from pydantic_ai import ToolReturn, ToolReturnPart
from pydantic_ai.durable_exec import JSON_CODEC


class User(BaseModel):
    user_name: str = Field(alias="userName")


original = ToolReturn({"user": User(userName="ada"), "data": b"hello"})
restored = JSON_CODEC.load(ToolReturn, JSON_CODEC.dump(ToolReturn, original))
plain, recorded = (ToolReturnPart("get", result.return_value).model_response_str() for result in (original, restored))
print(f"plain:    {plain}\nrecorded: {recorded}")
assert plain == '{"user":{"userName":"ada"},"data":"aGVsbG8="}'
assert recorded == '{"user":{"user_name":"ada"},"data":"hello"}'
PYTHON
