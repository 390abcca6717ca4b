from __future__ import annotations

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.runtime.embedding.scenario import JOBS


@pytest.fixture
def runtime(make_runtime: MakeRuntime) -> aj.Runtime:
    return make_runtime(*JOBS)
