"""The first event of a Django process reaches the listeners that nothing has imported yet."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integrations.django.project import Project

pytestmark = pytest.mark.slow

SETTINGS = """
INSTALLED_APPS = ["actorjobs.integrations.django", "blog"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "runs.db"}}
"""
EVENTS = """
from actorjobs import events

class Published(events.Event):
    post_id: int
"""
JOBS = """
from actorjobs import events
from blog.events import Published

@events.listener(Published, name="blog:index")
async def index(event: Published) -> None: ...
"""
EMIT = """
from asgiref.sync import async_to_sync
from actorjobs import events
from blog.events import Published

print("runs:", len(async_to_sync(events.emit)(Published(post_id=1))))
"""


def test_first_event_reaches_a_listener_in_an_apps_jobs_module(tmp_path: Path) -> None:
    project = Project(tmp_path, {"settings": SETTINGS, "blog/__init__": "", "blog/events": EVENTS, "blog/jobs": JOBS})
    project.manage("migrate")
    assert "runs: 1" in project.manage("shell", "--command", EMIT)
