"""An application whose runs share a token budget."""

import actorjobs as aj

BUDGET = 10_000
PERIOD = 0.5


@aj.job("llm:complete", limits=[aj.Rate(BUDGET, per=PERIOD, cost="tokens"), aj.Concurrency(2, by="customer")])
async def complete(customer: int, tokens: int) -> None: ...


runtime = aj.Runtime(jobs=[complete])
