"""The internals of the routers of Starlette and FastAPI."""

from contextlib import nullcontext

import pytest
from fastapi import APIRouter, FastAPI

from actorjobs._compat.starlette import has_default_lifespan


@pytest.mark.parametrize("routers", [0, 2])
@pytest.mark.parametrize("is_default", [True, False])
def test_default_lifespan_is_found_below_included_routers(is_default: bool, routers: int) -> None:
    app = FastAPI() if is_default else FastAPI(lifespan=lambda _: nullcontext())
    for _ in range(routers):
        app.include_router(APIRouter())
    assert has_default_lifespan(app.router) == is_default


def test_replaced_lifespan_is_not_the_default() -> None:
    app = FastAPI()
    app.router.lifespan_context = lambda _: nullcontext()
    assert not has_default_lifespan(app.router)
