"""Tests for Django's staff login, run in a subprocess because Django's settings are global."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import asyncio, django, httpx
from django.conf import settings
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    SECRET_KEY="for tests",
)
django.setup()
from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.test import Client
call_command("migrate", verbosity=0)

def logged_in(name, then=lambda account, client: None, **options):
    account, client = User.objects.create_user(name, password="a", **{"is_staff": True, **options}), Client()
    assert client.login(username=name, password="a")
    cookie = {"cookie": f"sessionid={client.cookies['sessionid'].value}"}
    then(account, client)
    return name, cookie

support = Group.objects.create(name="actorjobs-support")
people = [
    logged_in("root", is_superuser=True),
    logged_in("support", lambda account, _: account.groups.add(support)),
    logged_in("staff"),
    logged_in("customer", lambda account, _: account.groups.add(support), is_staff=False),
    logged_in("left", lambda _, client: client.logout()),
    logged_in("inactive", lambda account, _: User.objects.filter(pk=account.pk).update(is_active=False)),
    logged_in("new-password", lambda account, _: (account.set_password("b"), account.save())),
    ("forged", {"cookie": "sessionid=0123456789abcdef"}),
    ("program", {"authorization": "Bearer 0123456789abcdef"}),
]

import pathlib, actorjobs as aj
from actorjobs._cli.deploy.dashboard import create_dashboard
tokens = pathlib.Path("tokens.toml")
tokens.write_text('[program]\\ntoken = "0123456789abcdef"\\nrole = "operator"')

async def main():
    async with aj.Runtime(store="sqlite:///runs.db", queues={"emails": 1}).client() as runtime:
        site = httpx.ASGITransport(create_dashboard(runtime, tokens=tokens, authorize="actorjobs.web.django:staff"))
        for name, headers in people:
            async with httpx.AsyncClient(transport=site, base_url="http://test", headers=headers) as browser:
                responses = [await browser.get(path) for path in ("/runs", "/runs/bulk?action=replay&scope=all")]
                responses.append(await browser.post("/queues/emails/pause"))
                print(name, *(response.status_code for response in responses))
        print(*[entry.principal async for entry in runtime.audit.export()])

asyncio.run(main())
"""


@pytest.mark.slow
def test_staff_login_works_alongside_tokens(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SCRIPT]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert result.stdout.splitlines() == [
        "root 200 200 303",
        "support 200 200 403",
        "staff 200 403 403",
        *(f"{name} 401 401 401" for name in ("customer", "left", "inactive", "new-password", "forged")),
        "program 200 200 303",
        "root program",
    ], result.stderr
