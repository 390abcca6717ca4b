"""Run Celery tasks as jobs and report their results."""
