"""Finds a Celery application."""

from __future__ import annotations

import logging
import sys
from importlib import import_module

from celery import Celery
from celery.app.utils import find_app

from actorjobs.errors import InvalidOption


def find_application(name: str) -> tuple[Celery, str]:
    """The application that `celery -A` finds by this name, and its place as module:attribute. Its tasks are imported.

    `InvalidOption` if there is none. Errors of the application's own code are not caught.
    """
    module, _, attribute = name.partition(":")
    imported = import_module(module)  # its errors are clearer than those of `find_app`
    if attribute == "app" and not hasattr(imported, attribute):  # people take it for the usual name
        name, attribute = module, ""
    try:
        app = find_app(name)
    except (AttributeError, ModuleNotFoundError) as error:
        if error.name not in ("app", "celery", attribute, name):
            raise
        app = None
    if not isinstance(app, Celery):
        raise InvalidOption(f"{name} is no Celery application: name it as for `celery -A`, like myproj.celery:app")
    _import_tasks(app)
    for place in (module, f"{module}.celery", module.rpartition(".")[0]):
        for found, value in vars(sys.modules.get(place, app)).items():
            if value is app:
                return app, f"{place}:{attribute or found}"
    raise InvalidOption(f"{name} does not say where the application is: name it as module:attribute")


def _import_tasks(app: Celery) -> None:
    """Celery logs an error of `autodiscover_tasks()` with its whole traceback, and then raises it. Once is enough."""
    logger = logging.getLogger("celery.utils.dispatch.signal")
    logger.addFilter(_never)
    try:
        app.loader.import_default_modules()
    finally:
        logger.removeFilter(_never)


def _never(_record: logging.LogRecord) -> bool:
    return False
