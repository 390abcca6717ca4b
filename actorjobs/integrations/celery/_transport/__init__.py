"""Consume and decode Celery messages."""
