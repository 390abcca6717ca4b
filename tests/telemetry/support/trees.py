"""Render spans as text trees that tests can compare."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.trace import StatusCode


def tree(spans: Iterable[ReadableSpan]) -> list[str]:
    """Return one line per span, ordered by start time and indented under its parent.

    A line shows the name, the outcome, the error, and the links. For example,
    `[creation: send mail]` gives the type of a link and the name of its target.
    """
    ordered = sorted(spans, key=lambda span: span.start_time or 0)
    names = {span_key(span): _label(span) for span in ordered}
    roots = [span for span in ordered if span.parent is None or span.parent.span_id not in {i for _, i in names}]
    return [line for root in roots for line in _lines(root, ordered, names, 0)]


def span_key(span: ReadableSpan) -> tuple[int, int]:
    return span.context.trace_id, span.context.span_id


def process_spans(spans: Iterable[ReadableSpan]) -> list[ReadableSpan]:
    """Return the attempt spans, ordered by attempt number."""
    attempts = [span for span in spans if span.name.startswith("process ")]
    return sorted(attempts, key=lambda span: int(str((span.attributes or {})["actorjobs.attempt.number"])))


def _lines(
    span: ReadableSpan, spans: Sequence[ReadableSpan], names: dict[tuple[int, int], str], depth: int
) -> list[str]:
    links = [f"{(link.attributes or {})['actorjobs.link.type']}: {_name(link.context, names)}" for link in span.links]
    parts = [_label(span), *_status(span), *([f"[{', '.join(links)}]"] if links else [])]
    children = [other for other in spans if other.parent is not None and other.parent.span_id == span.context.span_id]
    child_lines = [line for child in children for line in _lines(child, spans, names, depth + 1)]
    return ["  " * depth + " ".join(parts), *child_lines]


def _name(context: object, names: dict[tuple[int, int], str]) -> str:
    key = (getattr(context, "trace_id", 0), getattr(context, "span_id", 0))
    return names.get(key, "?")


def _label(span: ReadableSpan) -> str:
    number = (span.attributes or {}).get("actorjobs.attempt.number")
    return span.name if number is None else f"{span.name} #{number}"


def _status(span: ReadableSpan) -> list[str]:
    attributes = span.attributes or {}
    states = [str(attributes[key]) for key in ("actorjobs.attempt.outcome", "actorjobs.run.state") if key in attributes]
    error = attributes.get("error.type")
    is_error = span.status.status_code is StatusCode.ERROR
    assert is_error == (error is not None)
    return ["/".join(states)] * bool(states) + [f"ERROR({error})"] * is_error
