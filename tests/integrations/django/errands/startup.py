"""A task that is discovered because Django imports this module at startup."""

from tests.integrations.django.errands.api import task


@task
def warm_up() -> str:
    return "warm"
