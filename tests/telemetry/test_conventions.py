"""Attribute names follow the OpenTelemetry semantic conventions."""

from __future__ import annotations

from typing import Any

import pytest

from actorjobs.telemetry import _conventions as conventions
from tests.telemetry.conftest import Traces
from tests.telemetry.tracing.test_span_trees import Mail, broken

NAMES = {name: value for name, value in vars(conventions).items() if name.isupper()}


def test_names_match_the_semantic_conventions_package() -> None:
    messaging: Any = pytest.importorskip("opentelemetry.semconv._incubating.attributes.messaging_attributes")
    metrics: Any = pytest.importorskip("opentelemetry.semconv._incubating.metrics.messaging_metrics")
    code: Any = pytest.importorskip("opentelemetry.semconv._incubating.attributes.code_attributes")
    from opentelemetry.semconv.attributes import error_attributes, exception_attributes, server_attributes
    from opentelemetry.semconv.schemas import Schemas

    if not hasattr(Schemas, "V1_44_0"):
        pytest.skip("The installed semantic conventions are older than 1.44.0.")
    upstream: dict[str, Any] = {}
    for module in (messaging, metrics, code, error_attributes, exception_attributes, server_attributes):
        upstream |= vars(module)
    shared = [name for name in NAMES if name in upstream]
    assert len(shared) >= 18
    assert {name: NAMES[name] for name in shared} == {name: upstream[name] for name in shared}
    assert Schemas.V1_44_0.value == conventions.SCHEMA_URL
    operations = {operation.value for operation in messaging.MessagingOperationTypeValues}
    assert {conventions.CREATE, conventions.SEND, conventions.RECEIVE, conventions.PROCESS} <= operations
    assert messaging.MessagingSystemValues.RABBITMQ.value == conventions.RABBITMQ


@pytest.mark.slow
async def test_spans_use_only_declared_attribute_names(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, broken) as runtime:
        run = await broken.dispatch(Mail(), tenant="acme")
        await runtime.runs.wait(run.id, timeout=60)
    used = {key for span in traces.spans for key in span.attributes or {}}
    used |= {key for span in traces.spans for event in span.events for key in event.attributes or {}}
    assert used <= set(NAMES.values())
    assert not any(name.startswith("messaging.") for key, name in NAMES.items() if not key.startswith("MESSAGING_"))
