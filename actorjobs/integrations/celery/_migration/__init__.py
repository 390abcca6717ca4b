"""Generate jobs and schedules from a Celery application."""

from actorjobs.integrations.celery._migration.module import Migration, migrate

__all__ = ["Migration", "migrate"]
