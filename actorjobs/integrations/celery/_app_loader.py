"""Locate and load a Celery application."""

from __future__ import annotations

import logging
import sys
from importlib import import_module

from celery import Celery
from celery.app.utils import find_app

from actorjobs.errors import InvalidOption


def find_application(name: str) -> tuple[Celery, str]:
    """Load a Celery application and import its tasks.

    Errors raised by the application's code propagate unchanged.

    Args:
        name: The application's name, as passed to `celery -A`.

    Returns:
        The application and its import path, as `module:attribute`.

    Raises:
        InvalidOption: The name does not identify a Celery application.
        ModuleNotFoundError: The application's code imports a missing module.
        AttributeError: The application's code accesses a missing attribute.
    """
    module, _, attribute = name.partition(":")
    imported = import_module(module)  # This raises clearer errors than `find_app`.
    # Users often assume that the attribute is called `app`.
    if attribute == "app" and not hasattr(imported, attribute):
        name = module
        attribute = ""
    try:
        app = find_app(name)
    except (AttributeError, ModuleNotFoundError) as error:
        if error.name not in ("app", "celery", attribute, name):
            raise
        app = None
    if not isinstance(app, Celery):
        raise InvalidOption(
            f"{name} is not a Celery application. Use the name that you pass to `celery -A`, such as myproj.celery:app."
        )
    _import_tasks(app)
    for candidate in (module, f"{module}.celery", module.rpartition(".")[0]):
        for variable, value in vars(sys.modules.get(candidate, app)).items():
            if value is app:
                return app, f"{candidate}:{attribute or variable}"
    raise InvalidOption(f"Cannot determine the application's import path from {name}. Use module:attribute.")


def _import_tasks(app: Celery) -> None:
    """Import the task modules without logging import errors.

    Celery logs an `autodiscover_tasks()` error before raising it, so the error would
    otherwise be reported twice.
    """
    logger = logging.getLogger("celery.utils.dispatch.signal")
    logger.addFilter(_drop_record)
    try:
        app.loader.import_default_modules()
    finally:
        logger.removeFilter(_drop_record)


def _drop_record(_record: logging.LogRecord) -> bool:
    return False
