"""Tests for the options of `actorjobs bridge celery`. See also tests/integrations/celery."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli

URL = "--url=amqp://guest@localhost/"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((URL,), "No queues specified. Pass the queues that Celery producers publish to, such as -Q celery."),
        (("-Q", "celery"), "No Celery broker specified. Pass --app"),
        (("-Q", "celery", "--url=pigeon://localhost"), "Invalid Celery broker URL"),
        (("-Q", "celery", URL, "--app=shop:runtime"), "shop:runtime is not a Celery application"),
    ],
)
def test_reports_missing_or_invalid_options(cli: Cli, arguments: tuple[str, ...], expected: str) -> None:
    status, _, errors = cli("bridge", "celery", *arguments)
    assert (status, expected in errors) == (2, True), errors


def test_rejected_messages_are_requeued(cli: Cli, rabbitmq_server: str) -> None:
    status, output, errors = cli("bridge", "celery", "-Q", "not-there", "--url", rabbitmq_server, "--requeue-rejected")
    assert (status, output) == (0, "not-there: requeued 0 messages\n"), errors
