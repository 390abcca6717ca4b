#!/usr/bin/env bash
# elastic-apm 6.26.3: in the OpenTelemetry bridge, ending a root span ends the current transaction instead of that span.
#
# Expected: a span from start_span() is reported when it ends.
# Observed: it is silently dropped, while a span from start_as_current_span() is reported.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
PATH=$directory/venv/bin:$PATH
pip install --quiet --disable-pip-version-check --no-compile elastic-apm==6.26.3 opentelemetry-sdk==1.46.2
cat > "$directory/check.py" <<'END'
import elasticapm
from elasticapm.contrib.opentelemetry import Tracer

reported = []


class Client(elasticapm.Client):
    def queue(self, event_type, data, flush=False):
        if event_type == "transaction":
            reported.append(data["name"])


client = Client(service_name="check", disable_send=True, central_config=False, cloud_provider="none")
tracer = Tracer("check", elasticapm_client=client)
tracer.start_span("not current").end()
with tracer.start_as_current_span("current"):
    pass
print(reported)
assert reported == ["current"], "The behavior has changed."
END
python "$directory/check.py"
