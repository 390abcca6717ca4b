"""Commands for migrating from Celery."""
