"""The application of the `project` fixture."""

import os
import subprocess
import sys
import time
from pathlib import Path

import actorjobs as aj


@aj.job("threaded")
def threaded(text: str) -> str:
    return text


@aj.job("isolated", isolation="process", retry=aj.Retry(attempts=2, backoff=aj.Exponential(base=0.01)))
def isolated(ctx: aj.JobContext, text: str) -> list[str]:
    if ctx.attempt == 1:
        os._exit(7)
    print(text)
    return [text, sys.prefix]


@aj.job("durable", isolation="process")
async def durable(ctx: aj.DurableContext, text: str) -> str:
    await ctx.sleep("pause", 0.01)
    return await ctx.step("repeat", repeat, text)


async def repeat(text: str) -> str:
    return text * 2


@aj.job("hold", isolation="process")
def hold(ctx: aj.JobContext) -> None:
    """Wait for the file `release`, with a subprocess that keeps the output open."""
    code = f"import time; print('holding attempt {ctx.attempt}', flush=True); time.sleep(1000)"
    subprocess.Popen([sys.executable, "-c", code], stdout=sys.stdout)
    while not Path("release").exists():
        time.sleep(0.05)
    print("released")


runtime = aj.Runtime(jobs=[threaded, isolated, durable, hold], grace=1000)
