"""Settings for a project on DATABASE_URL. `shop` has jobs and `errands` has Django tasks."""

import json
import os
from urllib.parse import unquote, urlsplit

import pymysql

# Django requires mysqlclient, which needs a compiler. PyMySQL is compatible but numbers its versions differently.
pymysql.version_info = (2, 2, 1, "final", 0)
pymysql.install_as_MySQLdb()

url = urlsplit(os.environ["DATABASE_URL"])
FILE = {
    "ENGINE": "django.db.backends.sqlite3",
    "NAME": url.path[1:],
    "OPTIONS": {"transaction_mode": "IMMEDIATE"},
}
SERVER = {
    "ENGINE": f"django.db.backends.{url.scheme}",
    "NAME": url.path[1:],
    "USER": unquote(url.username or ""),
    "PASSWORD": unquote(url.password or ""),
    "HOST": url.hostname,
    "PORT": url.port,
}
DATABASES = {"default": FILE if url.scheme == "sqlite" else SERVER}
# Child processes would not know the name of a separate test database.
DATABASES["default"]["TEST"] = {"NAME": DATABASES["default"]["NAME"]}

INSTALLED_APPS = ["actorjobs.integrations.django", "tests.integrations.django.shop"]
ACTORJOBS = {"schedules": "tests.integrations.django.shop.jobs.SCHEDULES", "queues": {"emails": 3}}
ACTORJOBS["jobs"] = "tests.integrations.django.shop.durable.JOBS"
ACTORJOBS |= dict.fromkeys(os.environ.get("EXTRA_SETTINGS", "").split())
if os.environ.get("WITH_HOOKS"):
    HOOKS = "tests.integrations.django.shop.hooks"
    ACTORJOBS |= {
        "middleware": [f"{HOOKS}.AddOne", f"{HOOKS}.Localize"],
        "jobs": [ACTORJOBS["jobs"], f"{HOOKS}.LOCALIZED"],
        "dispatch_middleware": [f"{HOOKS}.add_tag"],
        "observers": [f"{HOOKS}.observe"],
        "policy": f"{HOOKS}.DenyGuests",
        "schedules": ["tests.integrations.django.shop.jobs.SCHEDULES"],
        "keep_logs": "INFO",
        "on_lease_loss": "continue",
        "dispatch_timeout": 600,
        "broker": "embedded",
        "namespace": "shop.eu",
    }
INSTALLED_APPS += ["tests.integrations.django.errands", *os.environ.get("MORE_APPS", "").split()]
TASKS = {
    "default": {"BACKEND": "actorjobs.integrations.django.backend.TaskBackend", "QUEUES": ["default", "queue_1"]},
}
DEBUG = "LOGGING" in os.environ
LOGGING = json.loads(os.environ.get("LOGGING", "{}"))
USE_TZ = True
SECRET_KEY = "for tests"
