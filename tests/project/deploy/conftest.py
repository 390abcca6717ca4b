from __future__ import annotations

from tests.system.conftest import postgres_programs as postgres_programs
