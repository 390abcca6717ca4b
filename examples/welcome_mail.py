"""Dispatch a job, and wait for its result.

Usage: python examples/welcome_mail.py
"""

import asyncio

import actorjobs as aj


@aj.job("mail:welcome")
async def welcome(email: str) -> str:
    return f"Welcome, {email}!"


runtime = aj.Runtime(jobs=[welcome])


async def main() -> None:
    async with runtime:  # Starts a worker in this process.
        run = await welcome.dispatch("ada@example.org")
        print(await run.result(timeout=60))


if __name__ == "__main__":
    asyncio.run(main())
