"""Writes jobs and schedules for the tasks and the beat schedule of a Celery application."""

from actorjobs.integrations.celery._migration.module import Migration, migrate

__all__ = ["Migration", "migrate"]
