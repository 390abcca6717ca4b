"""The Celery app. $SHOP_QUEUE is its default queue and $SHOP_BROKER its broker URL."""

import json
import os

from celery import Celery
from celery.schedules import crontab, schedule
from celery.signals import worker_process_shutdown
from kombu import Queue


class Tides(schedule):
    """A schedule with custom timing."""


@worker_process_shutdown.connect
def close_pool(**_):
    """Handle a signal that actorjobs does not send."""


queue = os.environ.get("SHOP_QUEUE", "celery")
app = Celery("shop", broker=os.environ.get("SHOP_BROKER", "amqp://localhost"))
app.conf.update(
    task_default_queue=queue,
    task_routes={"shop.emails.*": {"queue": f"{queue}.emails"}},
    task_acks_late=True,
    result_backend=os.environ.get("SHOP_RESULTS"),
    result_chord_retry_interval=0.1,
    broker_transport_options=json.loads(os.environ.get("SHOP_OPTIONS", "{}")),
    timezone="Europe/Berlin",
    worker_enable_remote_control=False,
    event_exchange=f"{queue}.events",
    beat_schedule={
        "daily report": {
            "task": "shop.tasks.report",
            "schedule": crontab(hour=7, minute="*/20", day_of_week="mon-fri"),
            "args": ("pdf",),
            "options": {"queue": "reports", "expires": 3600},
        },
        "high water": {"task": "shop.tasks.report", "schedule": Tides(44700)},
        "payday": {"task": "shop.tasks.report", "schedule": crontab(0, 0, day_of_week="fri", day_of_month="1-7")},
        "leap day": {
            "task": "shop.habits.old_label",
            "schedule": crontab(0, 0, day_of_month="29", month_of_year="2"),
            "args": (1,),
        },
        "every half minute": {"task": "shop.emails.SendAll", "schedule": 30.0},
    },
)
app.conf.update(json.loads(os.environ.get("SHOP_SETTINGS", "{}")))
if os.environ.get("SHOP_QUORUM"):
    app.conf.update(
        task_default_queue_type="quorum",
        task_default_exchange=queue,
        task_default_exchange_type="topic",
        task_default_routing_key=queue,
        task_queues=[Queue(queue, routing_key=queue, queue_arguments={"x-queue-type": "quorum"})],
        task_routes={},
        broker_native_delayed_delivery_queue_type="classic",  # 28 quorum queues take ten seconds
    )
app.autodiscover_tasks(["shop"])
app.autodiscover_tasks(["shop"], related_name="emails")
app.autodiscover_tasks(["shop"], related_name="habits")
