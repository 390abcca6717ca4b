"""Spans and trace context propagation."""
