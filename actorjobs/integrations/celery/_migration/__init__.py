"""Generate jobs and schedules from a Celery application."""
