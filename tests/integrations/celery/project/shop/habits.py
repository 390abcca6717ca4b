"""Tasks that use Celery's task and request APIs."""

import functools
import os
import signal
import time

from celery import Task
from celery.exceptions import Ignore, MaxRetriesExceededError, Reject, SoftTimeLimitExceeded

from shop.celery import app
from shop.tasks import log_line


class Signed(Task):
    """A task that adds the caller's name on dispatch and removes it before the call."""

    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async(args, {**(kwargs or {}), "_by": "ann"}, **options)

    def __call__(self, *args, **kwargs):
        log_line(f"signed by {kwargs.pop('_by', None)}")
        return super().__call__(*args, **kwargs)

    def on_success(self, retval, task_id, args, kwargs):
        log_line(f"success {retval}")


@app.task(ignore_result=True)
def weigh(parcel):
    return parcel * 2


@app.task
def twice(parcel):
    return parcel * 2


@app.task
def label(weight):
    log_line(f"label {weight!r}")


@app.task(bind=True)
def inspect(self, parcel):
    if parcel == "empty":
        self.request.chain = None
    return {"parcel": parcel, "rest": len(self.request.chain or [])}


@app.task(bind=True, max_retries=2, default_retry_delay=0)
def call(self, number):
    if self.request.retries == self.max_retries:
        return log_line(f"no response at {number}")
    raise self.retry()


@app.task(bind=True, max_retries=1, default_retry_delay=0)
def knock(self, door):
    try:
        self.retry()
    except MaxRetriesExceededError:
        log_line(f"left a note at {door}")


@app.task(bind=True, max_retries=9, default_retry_delay=0)
def deliver(self, parcels, *, van="small"):
    log_line(f"delivered {parcels[0]} with the {van} van")
    if parcels[1:]:
        raise self.retry(args=(parcels[1:],), kwargs={"van": "big"})


@app.task(autoretry_for=(Exception,), default_retry_delay=0)
def sweep(area):
    log_line(f"swept {area}")
    raise Ignore


@app.task
def store(parcel):
    log_line(f"no room for {parcel}")
    raise Reject("full", requeue=False)


@app.task(bind=True)
def reroute(self, parcel):
    raise self.replace(weigh.s(f"{parcel}!"))


@app.task
def vanish():
    os.kill(os.getpid(), signal.SIGKILL)


def request_retry(task):
    raise task.retry(countdown=0)


@app.task(bind=True)
def count(self, number):
    if self.request.retries < 2:
        request_retry(self)
    log_line(f"count {number!r} {self.request.args} {self.request.kwargs}")


@app.task(soft_time_limit=0.5, time_limit=60)
def wait():
    try:
        time.sleep(3600)
    except SoftTimeLimitExceeded:
        log_line("waited too long")


@app.task
def wake():
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # This works only in the main thread.
    log_line("woken")


@app.task(acks_late=False)
def leave():
    raise SystemExit(1)


@app.task(bind=True)
def spoil(self):
    log_line("spoil")
    raise self.retry(countdown=0.2, expires=0.1)


@app.task
def relay(celery_app, *args, **kwargs):
    log_line(f"relay {celery_app} {args} {kwargs}")


def with_key(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("key", *args, **kwargs)

    return wrapper


@app.task(typing=False)
@with_key
def unlock(key, door):
    log_line(f"unlock {door} with {key}")


@app.task
def complain(user_id, error_message, traceback):
    log_line(f"complaint of {user_id}")


@app.task(base=Signed, typing=False)
def sign(paper):
    return paper


@app.task(bind=True)
def ring(self, pause=0):
    log_line(f"ring {self.request.retries} eager={self.request.is_eager}")
    if not self.request.retries:
        self.retry(countdown=pause, throw=False)


@app.task(bind=True)
def describe(self, *args, **kwargs):
    request = self.request
    route = self.request.delivery_info
    if request.retries:
        return log_line(f"its own parent: {request.parent_id == request.id}, {bool(request.eta)}")
    expires = "expires" if request.expires else "stays"
    log_line(f"request {request.eta} {expires} {request.argsrepr} {request.kwargsrepr} {request.shadow}")
    log_line(f"route {route['routing_key'] == app.conf.task_default_queue} {route['priority']}, for {request.who}")
    raise self.retry(countdown=0.01)


@app.task(soft_time_limit=0.01, time_limit=0.02)
def dawdle(seconds):
    log_line("dawdle")
    time.sleep(seconds)


app.finalize()
app.tasks["shop.habits.old_label"] = app.tasks["shop.habits.label"]
