"""Objects that the settings refer to by their dotted paths."""

import threading
from typing import Any

from django.core.cache import caches
from django.utils import timezone, translation

import actorjobs as aj

observed: list[tuple[str, str | None]] = []


class AddOne:
    async def __call__(self, ctx: aj.JobContext, call_next: Any) -> Any:
        return await call_next() + 1


class Localize:
    def __init__(self) -> None:
        self.unpicklable = threading.Lock()

    async def __call__(self, ctx: aj.JobContext, call_next: Any) -> Any:
        caches["default"].is_from_middleware = True
        with translation.override("de"), timezone.override("Europe/Berlin"):
            return await call_next()


def check_locale() -> int:
    assert (translation.get_language(), timezone.get_current_timezone_name()) == ("de", "Europe/Berlin")
    assert not hasattr(caches["default"], "is_from_middleware")
    return 0


@aj.job("shop:locale", retry=aj.Retry(1))
def in_thread() -> int:
    return check_locale()


@aj.job("shop:locale_step", retry=aj.Retry(1))
async def in_step(ctx: aj.DurableContext) -> int:
    return await ctx.step("check", check_locale)


@aj.job("shop:locale_isolated", retry=aj.Retry(1), isolation="process")
def in_child() -> int:
    return check_locale()


LOCALIZED = [in_thread, in_step, in_child]


async def add_tag(envelope: aj.Envelope, call_next: Any) -> Any:
    return await call_next(envelope.model_copy(update={"tags": ("checked",)}))


async def observe(observation: aj.types.Observation) -> None:
    observed.append((observation.event, observation.run_id))


class DenyGuests:
    async def allows(self, access: aj.types.Access) -> bool:
        return access.caller != "guest"
