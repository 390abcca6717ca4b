"""Dispatch a typed job through RabbitMQ, without database credentials.

Set ACTORJOBS_BROKER_URL, and start a worker in this directory. Only the worker needs a database:
    actorjobs worker producer:runtime --store sqlite:///actorjobs.db
Then run:
    python producer.py ada@example.org
"""

import asyncio
import sys

from pydantic import BaseModel

import actorjobs as aj


class Signup(BaseModel):
    email: str


@aj.job("mail:welcome", queue="mail")
async def welcome(signup: Signup, ctx: aj.JobContext) -> str:
    return f"welcomed {signup.email} to {ctx.tenant}"


# Whoever can publish to a queue can dispatch its jobs, so list what the queue accepts.
runtime = aj.Runtime(
    jobs=[welcome], queues={"mail": aj.Queue(external_jobs=["mail:welcome"], external_tenants=["acme"])}
)


async def main(email: str = "ada@example.org") -> None:
    # In a web app, open the producer once with lifespan(producer), or cleanup_ctx(producer) for aiohttp.
    async with aj.Producer():
        with aj.tenant("acme"):
            # This returns once RabbitMQ has confirmed the message. The worker creates the run later.
            await welcome.dispatch(Signup(email=email), idempotency_key=f"welcome-{email}")
    print("published")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
