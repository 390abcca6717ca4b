#!/usr/bin/env bash
# opentelemetry-sdk 1.45.1: a configuration file's composite sampler removes the attributes that a span starts with.
#
# The span is recorded and exported without any warning, but lacks every attribute that was passed to `start_span`.
# This is fixed in 1.46.2.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"

cat >"$folder/otel.yaml" <<'YAML'
file_format: "1.0"
tracer_provider:
  processors:
    - simple:
        exporter:
          console: {}
  sampler:
    composite/development:
      always_on: {}
YAML

cat >"$folder/service.py" <<'PY'
import sys

from opentelemetry import trace
from opentelemetry.configuration import configure_sdk, load_config_file

configure_sdk(load_config_file(sys.argv[1]))
span = trace.get_tracer("library").start_span("work", attributes={"job": "mail"})
print(f"recording {span.is_recording()}, attributes {dict(span.attributes)}")
PY

seen() {
  "$folder/venv/bin/pip" install -q --disable-pip-version-check \
    "opentelemetry-sdk==$1" "opentelemetry-configuration==$2" 2>/dev/null
  "$folder/venv/bin/python" "$folder/service.py" "$folder/otel.yaml"
}

old=$(seen 1.45.1 0.66b1)
new=$(seen 1.46.2 0.67b2)
printf '1.45.1: %s\n1.46.2: %s\n' "$old" "$new"
[ "$old" = "recording True, attributes {}" ]
[ "$new" = "recording True, attributes {'job': 'mail'}" ]
