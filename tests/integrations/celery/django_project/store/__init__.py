"""A Django project that sets up Celery as its documentation recommends."""

from store.celery import app as celery_app

__all__ = ["celery_app"]
