"""The task API that this Django version provides."""

import django

if django.VERSION >= (6, 0):
    from django.tasks import TaskContext, task
else:
    from django_tasks import TaskContext, task

__all__ = ["TaskContext", "task"]
