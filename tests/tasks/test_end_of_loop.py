"""An application that exits without closing its runtime."""

import asyncio
import logging
from pathlib import Path

import pytest

import actorjobs as aj


def test_unclosed_runtime_logs_one_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)

    async def main() -> None:
        await aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db").open()

    asyncio.run(main())
    [line] = [record.message for record in caplog.records if record.name.startswith("actorjobs")]
    assert "await runtime.close()" in line
