"""A workaround for the Windows stage."""

import asyncio
import sys

import pytest

if sys.platform == "win32":

    @pytest.fixture(autouse=True)
    async def wake_event_loop() -> None:
        """Wake the loop regularly, because Wine 8.0 occasionally loses a wakeup and a virtual clock sets no timers."""
        loop = asyncio.get_running_loop()

        def tick() -> None:
            loop.call_later(0.1, tick)

        tick()
