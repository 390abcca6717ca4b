"""Tests for metrics, Grafana dashboards, and alerting rules."""
