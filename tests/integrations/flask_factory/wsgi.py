"""The module that calls the application factory."""

from flask import Flask

from tests.integrations.flask_factory.jobs import extension


def create_app() -> Flask:
    app = Flask("factory")
    extension.init_app(app)
    return app


app = create_app()
