"""Tasks that cannot report their own failure, with hooks that log their calls."""

import os
import signal
import threading

from celery import Task, signals
from celery.exceptions import Reject

from shop.celery import app
from shop.tasks import log_line


class Tracked(Task):
    def on_success(self, retval, task_id, args, kwargs):
        os.kill(os.getpid(), signal.SIGKILL)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        log_line(f"{args} {kwargs} on_failure {einfo.type.__name__} {float(exc.args[0])}")

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        log_line(f"{args} {kwargs} after_return {status} {type(retval).__name__} {einfo}")


@signals.task_failure.connect
def log_failure(sender, exception, args, kwargs, **_):
    log_line(f"{args} {kwargs} task_failure {sender.name} {type(exception).__name__}")


@app.task
def errback(request, exc, traceback):
    log_line(f"{request.args} {request.kwargs} errback {request.locale} {request.retries} {type(exc).__name__}")


@app.task(base=Tracked, bind=True)
def export(self, ending, pages=1, *formats, **options):
    match ending:
        case "hang":
            threading.Event().wait()
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "reject":
            raise Reject("No.", requeue=False)
        case "retry":
            self.retry(("die", 2), countdown=0)
