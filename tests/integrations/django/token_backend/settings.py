"""Settings for a project whose password is in TOKEN_FILE."""

import os

from tests.integrations.django.settings import SERVER

OPTIONS = {"token_file": os.environ["TOKEN_FILE"]}
DATABASES = {"default": {**SERVER, "ENGINE": __package__, "PASSWORD": "", "OPTIONS": OPTIONS}}
INSTALLED_APPS = ["actorjobs.integrations.django"]
ACTORJOBS = {"jobs": ["tests.features.credentials.accounts"]}
SECRET_KEY = "for tests"
