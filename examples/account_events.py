"""Apply each account's events in order, even if one of them is retried.

Usage: python examples/account_events.py
"""

import asyncio

import actorjobs as aj

EVENTS = [("ada", 100), ("alan", 50), ("ada", -30), ("alan", -20), ("ada", -70)]
balances = {"ada": [0], "alan": [0]}


@aj.job("accounts:apply", limits=aj.Ordered(by="account"), retries=3, retry_delay=0.5)
async def apply(ctx: aj.JobContext, account: str, amount: int) -> None:
    if amount == 100 and ctx.attempt == 1:
        # Ada's withdrawals wait for this deposit, while Alan's events continue.
        raise ConnectionError("The ledger is unavailable.")
    balance = balances[account][-1] + amount
    if balance < 0:
        raise aj.Fail("Insufficient funds.")
    balances[account].append(balance)


async def main() -> None:
    async with aj.Runtime(jobs=[apply]):
        runs = [await apply.dispatch(account, amount) for account, amount in EVENTS]
        for run in runs:
            await run.result(timeout=60)
    for account, history in balances.items():
        print(f"{account}: {history[1:]}")


if __name__ == "__main__":
    asyncio.run(main())
