"""A Flask application that `test_flask.py` serves with Gunicorn."""

from __future__ import annotations

import os

from flask import Flask

import actorjobs as aj
from actorjobs.integrations.flask import ActorJobs


@aj.job("flask:order")
def confirm(order: int) -> None: ...


app = Flask(__name__)
runtime = aj.Runtime(store=os.environ["STORE_URL"], jobs=[confirm])
ActorJobs(runtime, app, tenant=lambda request: request.args["tenant"])


@app.post("/<int:order>")
def create_order(order: int) -> str:
    return confirm.dispatch_sync(order).id


if os.environ.get("DISPATCH_AT_IMPORT"):
    with app.app_context():
        confirm.dispatch_sync(-1)
