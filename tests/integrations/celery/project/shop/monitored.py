"""Failing tasks that Sentry monitors. $SHOP_SENTRY says where Sentry starts."""

import os
import signal
from contextlib import asynccontextmanager

import sentry_sdk
from celery import signals
from sentry_sdk.transport import Transport

from shop.celery import app
from shop.tasks import log_line


class LoggingTransport(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            log_line(f"sentry {event['exception']['values'][-1]['value']}")


def start_sentry(**_):
    sentry_sdk.init("http://key@localhost/1", transport=LoggingTransport, release="shop@7")


@asynccontextmanager
async def context():
    start_sentry()
    yield


match os.environ["SHOP_SENTRY"]:
    case "import":
        start_sentry()
    case "worker_process_init":
        signals.worker_process_init.connect(start_sentry)


@app.task
def fail():
    raise ValueError("fail")


@app.task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def alert(request, exc, traceback):
    raise ConnectionError(f"alert {type(exc).__name__}")
