"""A worker imports the URLconf once for all of its child processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from actorjobs._support import platform
from tests.integrations.django.test_django import manage

SETTINGS = """
INSTALLED_APPS = ["actorjobs.integrations.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
ROOT_URLCONF = "urls"
ACTORJOBS = {"jobs": ["links"]}
"""
URLS = """
from django.db import connection
connection.ensure_connection()
print("imported the views", flush=True)
urlpatterns = []
"""
JOBS = """
import actorjobs as aj

@aj.job("links:build", isolation=aj.Process(recycle_after=1))
def build() -> None:
    import urls
    print("built a link", flush=True)
"""


@pytest.mark.long
@pytest.mark.skipif(not platform.CAN_FORK, reason="Spawned children share no imports")
def test_only_the_worker_imports_the_urlconf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, source in {"settings": SETTINGS, "urls": URLS, "links": JOBS}.items():
        (tmp_path / f"{name}.py").write_text(source, encoding="utf-8")
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> str:
        return manage("", *arguments, path=tmp_path, DJANGO_SETTINGS_MODULE="settings")

    run("migrate")
    run("shell", "-c", "from links import build; build.dispatch_sync(); build.dispatch_sync()")
    assert "imported the views" not in run("actorjobs", "runs", "list")
    output = run("actorjobs", "worker", "--burst")
    assert (output.count("imported the views"), output.count("built a link")) == (1, 2)

    (tmp_path / "urls.py").write_text("raise ImportError", encoding="utf-8")
    assert "Failed to import ROOT_URLCONF" in run("actorjobs", "worker", "--burst")
