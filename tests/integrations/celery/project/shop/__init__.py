"""A typical Celery application."""
