"""Check PromQL expressions against the metric catalog."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import promql_parser

from actorjobs.telemetry._metrics.catalog import METRICS, InstrumentKind, Metric, label

BUILTIN_LABELS = {"job", "instance", "service_instance_id", "le"}
OVERFLOW = "otel_metric_overflow"
"""The label of the series in which the SDK merges values over its cardinality limit."""


def known_series() -> dict[str, Metric]:
    """Map each Prometheus series name to its metric."""
    series: dict[str, Metric] = {}
    for metric in METRICS:
        suffixes = ("_bucket", "_sum", "_count") if metric.kind is InstrumentKind.HISTOGRAM else ("",)
        series |= {f"{metric.prometheus_name}{suffix}": metric for suffix in suffixes}
    return series


def selectors(expression: str) -> list[Any]:
    """Return the vector selectors of an expression, or raise `ValueError` if invalid."""
    return [node for node in _nodes(promql_parser.parse(expression)) if isinstance(node, promql_parser.VectorSelector)]


def groupings(expression: str) -> set[str]:
    """Return the labels that an expression groups by."""
    labels: set[str] = set()
    for node in _nodes(promql_parser.parse(expression)):
        if isinstance(node, promql_parser.AggregateExpr) and node.modifier is not None:
            labels |= set(node.modifier.labels)
    return labels


def check(expression: str, recorded: frozenset[str] = frozenset()) -> None:
    """Assert that every metric and label in an expression exists.

    `recorded` holds the names that recording rules define.
    """
    series = known_series()
    vector_selectors = selectors(expression)
    labels: set[str] = set()
    assert vector_selectors, f"no metric in {expression}"
    for selector in vector_selectors:
        if selector.name in recorded or selector.name == "ALERTS":
            labels |= {label(name) for metric in METRICS for name in metric.attributes} | BUILTIN_LABELS
            continue
        if selector.name is None:  # A name pattern selects all metrics.
            assert {matcher.name for matcher in selector.matchers.matchers} == {"__name__", OVERFLOW}
            labels |= BUILTIN_LABELS
            continue
        assert selector.name in series, f"no metric {selector.name}: {expression}"
        available = {label(name) for name in series[selector.name].attributes} | BUILTIN_LABELS
        requested = {matcher.name for matcher in selector.matchers.matchers}
        assert requested <= available, f"{selector.name} has no {requested - available}: {expression}"
        labels |= available
        for bound in (matcher.value for matcher in selector.matchers.matchers if matcher.name == "le"):
            assert not re.fullmatch(r"\d+(\.0)?", bound), f"le is 1.0 in a scrape, but 1 over OTLP: {expression}"
    grouped = groupings(expression)
    assert grouped <= labels, f"unknown labels in {expression}"
    assert ("instance" in grouped) == ("service_instance_id" in grouped), f"merges processes on one path: {expression}"


def _nodes(node: Any) -> Iterator[Any]:
    yield node
    for name in ("lhs", "rhs", "expr", "vector_selector", "param"):
        child = getattr(node, name, None)
        if child is not None and type(child).__module__ == type(node).__module__:
            yield from _nodes(child)
    for child in getattr(node, "args", ()) or ():
        yield from _nodes(child)
