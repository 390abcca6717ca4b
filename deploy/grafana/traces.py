"""The variables and panels of the dashboards that query Tempo."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from actorjobs.telemetry._conventions import (
    ATTEMPT_NUMBER,
    ATTEMPT_OUTCOME,
    ERROR_TYPE,
    JOB_NAME,
    QUEUE_NAME,
    RUN_ID,
    RUN_STATE,
    SERVICE_NAME,
    TENANT_ID,
)

# Links pass variables by name, so this name must differ from that of the Prometheus data source.
SOURCE = {"type": "tempo", "uid": "${tempo}"}
MAX_TRACES = 100
MAX_SPANS_PER_TRACE = 100
"""The most that Tempo allows by default. Grafana would otherwise request three."""
LABEL_VALUES = 1
"""The type of variable query that lists an attribute's values."""


# ---- Variables ----


def _choice(name: str, attribute: str) -> dict[str, Any]:
    return {
        "name": name,
        "label": name.capitalize(),
        "type": "query",
        "datasource": SOURCE,
        "query": {"type": LABEL_VALUES, "label": attribute, "refId": name},
        "refresh": 1,
        "sort": 1,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": ["All"], "value": ["$__all"]},
    }


def _text_box(name: str, label: str, default: str = "") -> dict[str, Any]:
    current = {"text": default, "value": default}
    return {"name": name, "label": label, "type": "textbox", "query": default, "current": current}


SOURCE_VARIABLE = {"name": "tempo", "label": "Data source", "type": "datasource", "query": "tempo", "current": {}}
URL_VARIABLE = _text_box("dashboard_url", "Web dashboard", "http://localhost:8090")
SEARCH_VARIABLES = [
    SOURCE_VARIABLE,
    _choice("service", SERVICE_NAME),
    _choice("queue", QUEUE_NAME),
    _choice("job", JOB_NAME),
    _text_box("tenant", "Tenant"),
    _text_box("min_duration", "Slower than", "1s"),
    _text_box("run", "Run ID"),
    URL_VARIABLE,
]
TRACE_VARIABLES = [SOURCE_VARIABLE, _text_box("trace", "Trace ID"), URL_VARIABLE]


# ---- Tables ----

RUN_LINK = {"title": "Open the run", "url": "${dashboard_url:raw}/runs/${__value.text}", "targetBlank": True}
TRACE_LINK = {
    "title": "Open the trace",
    "url": "/d/actorjobs-trace?var-trace=${__data.fields.traceIdHidden}"
    "&${tempo:queryparam}&${dashboard_url:queryparam}&${__url_time_range}",
}


def _target(query: str, **options: Any) -> dict[str, Any]:
    return {"refId": "A", "datasource": SOURCE, "queryType": "traceql", "query": query, "filters": [], **options}


def _override(field: str, **properties: Any) -> dict[str, Any]:
    return {
        "matcher": {"id": "byName", "options": field},
        "properties": [{"id": name, "value": value} for name, value in properties.items()],
    }


def _select_columns(headings: Mapping[str, str]) -> dict[str, Any]:
    """Build a transformation that keeps, orders, and renames fields by display name."""
    options = {
        "excludeByName": {},
        "includeByName": dict.fromkeys(headings, True),
        "indexByName": {field: index for index, field in enumerate(headings)},
        "renameByName": headings,
    }
    return {"id": "organize", "options": options}


# ---- Searches ----

# The regex format escapes a dot with a backslash, which Tempo accepts only between backticks.
ATTEMPTS = " && ".join(
    [
        "kind = consumer",
        f"resource.{SERVICE_NAME} =~ `${{service:regex}}`",
        f"span.{QUEUE_NAME} =~ `${{queue:regex}}`",
        f"span.{JOB_NAME} =~ `${{job:regex}}`",
        # No pattern matches a missing attribute, so an empty filter needs its own condition. That condition must come
        # second. After a constant, Tempo 2.7 fetches only the spans that match the other operand.
        f"(span.{TENANT_ID} = `${{tenant}}` || `${{tenant}}` = ``)",
    ]
)
ATTRIBUTE_COLUMNS = {
    RUN_ID: "Run",
    QUEUE_NAME: "Queue",
    TENANT_ID: "Tenant",
    ATTEMPT_NUMBER: "Attempt",
    ATTEMPT_OUTCOME: "Outcome",
    ERROR_TYPE: "Error",
}
SEARCH_COLUMNS = {
    "Span ID": "Span",
    "Start time": "Start time",
    "Name": "Name",
    "Duration": "Duration",
    **ATTRIBUTE_COLUMNS,
    "traceIdHidden": "Trace",  # The data source hides this field, but the link needs it.
}


def _search(title: str, description: str, condition: str, *, sort_by: str = "Start time") -> dict[str, Any]:
    """Build a table with one row per matching span."""
    attributes = ", ".join(f"span.{name}" for name in ATTRIBUTE_COLUMNS)
    query = f"{{ {condition} }} | select(name, {attributes})"
    # The data source's own link opens Explore, which a Viewer cannot access.
    links = [_override("spanID", links=[TRACE_LINK]), _override(RUN_ID, links=[RUN_LINK])]
    return {
        "type": "table",
        "title": title,
        "description": f"{description}. Tempo returns the first {MAX_TRACES} traces that it finds.",
        "gridPos": {"w": 24, "h": 8},
        "datasource": SOURCE,
        "targets": [_target(query, tableType="spans", limit=MAX_TRACES, spss=MAX_SPANS_PER_TRACE)],
        "transformations": [_select_columns(SEARCH_COLUMNS)],
        "fieldConfig": {"defaults": {}, "overrides": links},
        "options": {"sortBy": [{"displayName": sort_by, "desc": True}]},
    }


SEARCH_PANELS = [
    _search("Failed attempts", "Attempts that failed, timed out, or were lost", f"{ATTEMPTS} && status = error"),
    _search(
        "Slowest attempts",
        'Attempts that exceeded "Slower than". If there are many, raise it to find the slowest',
        f"{ATTEMPTS} && duration > ${{min_duration}}",
        sort_by="Duration",
    ),
    # The attempt number would also count snoozes and resumptions.
    _search(
        "Retried attempts",
        "Attempts after which a retry was scheduled",
        f"{ATTEMPTS} && span.{RUN_STATE} = `retrying`",
    ),
    _search(
        "Run lookup",
        'The attempts of the run in "Run ID", regardless of the other filters, and its dispatch unless it was in bulk',
        f"span.{RUN_ID} = `${{run}}`",
    ),
]


# ---- One trace ----

RUN_TAG = f'"key":"{re.escape(RUN_ID)}"'
RUN_ID_IN_TAGS = rf'/^.*\{{(?=[^{{}}]*{RUN_TAG})[^{{}}]*"value":"([^"]+)".*$/s'
"""A JavaScript pattern that captures the run ID in a span's JSON array of attributes."""


def _runs_of_trace() -> dict[str, Any]:
    """Build a table that links the trace's spans to their runs.

    The traces panel supports neither data links nor correlations in Grafana 11. A search
    by `trace:id` would miss IDs with a leading zero and spans outside the time range.
    """
    has_run = {"fieldName": "tags", "config": {"id": "regex", "options": {"value": RUN_TAG}}}
    to_run_id = {"type": "regex", "options": {"pattern": RUN_ID_IN_TAGS, "result": {"text": "$1"}}}
    overrides = [
        _override("tags", mappings=[to_run_id], links=[RUN_LINK]),
        _override("startTime", unit="dateTimeAsIso"),
        _override("duration", unit="ms"),
    ]
    columns = {"startTime": "Start time", "operationName": "Name", "duration": "Duration", "tags": "Run"}
    to_json = {"targetField": "tags", "destinationType": "string"}
    return {
        "type": "table",
        "title": "Runs",
        "description": "The dispatches and attempts in this trace, with links to the web dashboard",
        "gridPos": {"w": 24, "h": 6},
        "datasource": SOURCE,
        "targets": [_target("${trace}")],
        "transformations": [
            {"id": "convertFieldType", "options": {"conversions": [to_json]}},
            {"id": "filterByValue", "options": {"type": "include", "match": "all", "filters": [has_run]}},
            _select_columns(columns),
        ],
        "fieldConfig": {"defaults": {}, "overrides": overrides},
        "options": {"sortBy": [{"displayName": "Start time", "desc": False}]},
    }


TRACE_PANELS = [
    _runs_of_trace(),
    {
        "type": "traces",
        "title": "Trace",
        "gridPos": {"w": 24, "h": 22},
        "datasource": SOURCE,
        "targets": [_target("${trace}")],
    },
]
