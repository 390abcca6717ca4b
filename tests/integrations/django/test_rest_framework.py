"""The guide's resolver gives the token users of Django REST framework their tenants."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integrations.django.project import Project
from tests.project.docs.blocks import blocks_of

pytestmark = pytest.mark.long

GUIDE = Path(__file__).parents[3] / "docs/integrations/django.md"

SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "orders.urls"
AUTH_USER_MODEL = "orders.User"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}}
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "rest_framework.authtoken",
    "actorjobs.integrations.django",
    "orders",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "actorjobs.integrations.django.middleware.TenantMiddleware",
]
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "rest_framework.authentication.TokenAuthentication",
        "rest_framework.authentication.SessionAuthentication",
    ],
}
ACTORJOBS = {"resolve_tenant": "orders.api_tenants.resolve_tenant", "policy": "actorjobs.TenantIsolation"}
"""
MODELS = """
from django.contrib.auth.models import AbstractUser
from django.db import models

class User(AbstractUser):
    organization_id = models.CharField(max_length=20)
"""
JOBS = """
import actorjobs as aj

@aj.job("orders:export")
def export(month: str) -> None:
    with open("exports.txt", "a") as file:
        print(aj.current_tenant(), month, file=file)
"""
URLS = """
from django.http import HttpResponse
from django.urls import path
from rest_framework.decorators import api_view
from rest_framework.response import Response

import actorjobs as aj
from orders.jobs import export

@api_view(["POST"])
def start_export(request):
    month = request.data["month"]
    export.options(idempotency_key=month).dispatch_sync(month)
    return Response(status=202)

def show_caller(request):
    return HttpResponse(f"{aj.current_tenant()} {request.user}")

urlpatterns = [path("exports", start_export), path("caller", show_caller)]
"""
REQUESTS = """
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.test import AsyncClient, Client
from rest_framework.authtoken.models import Token
from orders.models import User

call_command("makemigrations", "orders")
call_command("migrate")
users = {name: User.objects.create(username=name, organization_id=name) for name in ("acme", "globex", "former")}
tokens = {name: f"Token {Token.objects.create(user=user).key}" for name, user in users.items()}
User.objects.filter(username="former").update(is_active=False)
session = Client()
session.force_login(users["acme"])

def export(post, month, token=""):
    headers = {"Authorization": token}
    return post("/exports", {"month": month}, content_type="application/json", headers=headers).status_code

for name in ("acme", "globex", "acme"):
    assert export(Client().post, "march", tokens[name]) == 202
    assert export(async_to_sync(AsyncClient().post), "april", tokens[name]) == 202
assert export(session.post, "may") == 202
assert export(session.post, "june", tokens["globex"]) == 202
assert export(Client().post, "july") == 202

for token in ("Token wrong", "Token", "Token a b", "Token \\xff", tokens["former"]):
    assert export(Client().post, "august", token) == 401
    assert export(session.post, "august", token) == 401
    assert session.get("/caller", headers={"Authorization": token}).content == b"None acme"
# A token must not log its user in to the views outside the API.
assert Client().get("/caller", headers={"Authorization": tokens["acme"]}).content == b"acme AnonymousUser"
"""


def test_each_token_has_its_tenant(tmp_path: Path) -> None:
    [resolver] = [block for block in blocks_of(GUIDE.read_text("utf-8")) if block.file == "orders/api_tenants.py"]
    modules = {
        "settings": SETTINGS,
        "orders/__init__": "",
        "orders/api_tenants": resolver.text,
        "orders/jobs": JOBS,
        "orders/models": MODELS,
        "orders/urls": URLS,
        "send_requests": REQUESTS,
    }
    project = Project(tmp_path, modules)
    project.manage("shell", "-c", "import send_requests")
    project.manage("actorjobs", "worker", "--burst")
    assert sorted((tmp_path / "exports.txt").read_text().splitlines()) == [
        "None july",
        "acme april",
        "acme march",
        "acme may",
        "globex april",
        "globex june",
        "globex march",
    ]
