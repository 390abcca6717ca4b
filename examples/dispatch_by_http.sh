#!/usr/bin/env bash
# Dispatch a job over HTTP. First start the admin API, for example:
#   actorjobs dashboard --no-token --app welcome_mail:runtime
# Then run:
#   examples/dispatch_by_http.sh http://127.0.0.1:8090/ ada@example.org
set -euo pipefail

curl --silent --show-error --fail-with-body "${1%/}/api/v1/runs" \
  -H 'Content-Type: application/json' \
  -H "Idempotency-Key: welcome-$2" \
  -d "{\"job\": \"mail:welcome\", \"payload\": {\"email\": \"$2\"}}"
