"""Tasks with a custom base class and hooks."""

from celery import Task

from shop.celery import app
from shop.tasks import log_line


class Alarming(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        log_line(f"alarm {exc}")


@app.task(base=Alarming, name="shop.emails.SendAll")
def send_all(tags: list[str] = ["all"]) -> None:  # noqa: B006
    log_line(f"send {tags}")


@app.task
def list(folder: str | None = None) -> dict[str, int]:
    log_line(f"list {folder}")
    return {"inbox": 3}
