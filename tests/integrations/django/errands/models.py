from tests.integrations.django.errands import startup  # noqa: F401
