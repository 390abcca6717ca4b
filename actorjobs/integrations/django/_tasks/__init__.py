"""Run `django.tasks` tasks as jobs."""
