"""A program that ends without closing its runtime."""

import asyncio
import logging
from pathlib import Path

import pytest

import actorjobs as aj


def test_a_forgotten_close_is_one_line_in_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)

    async def main() -> None:
        await aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db").open()

    asyncio.run(main())
    [line] = [record.message for record in caplog.records if record.name.startswith("actorjobs")]
    assert "await runtime.close()" in line
