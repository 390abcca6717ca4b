"""`actorjobs bridge celery`: what it says before it does anything. tests/integrations/celery has the rest."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Here

URL = "--url=amqp://guest@localhost/"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((URL,), "which queues? Name those that Celery producers publish to: -Q celery"),
        (("-Q", "celery"), "where is Celery's broker? Give --app"),
        (("-Q", "celery", "--url=pigeon://localhost"), "the address of Celery's broker cannot be used"),
        (("-Q", "celery", URL, "--app=shop:runtime"), "shop:runtime is no Celery application"),
    ],
)
def test_what_is_missing_is_named(here: Here, arguments: tuple[str, ...], words: str) -> None:
    status, _, errors = here("bridge", "celery", *arguments)
    assert (status, words in errors) == (2, True), errors


def test_refused_messages_are_returned(here: Here, rabbitmq_server: str) -> None:
    status, output, errors = here("bridge", "celery", "-Q", "not-there", "--url", rabbitmq_server, "--return-refused")
    assert (status, output) == (0, "not-there: 0 messages returned\n"), errors
