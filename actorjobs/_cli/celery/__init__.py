"""Commands for applications that move from Celery."""
