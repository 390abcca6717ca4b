"""Generate reports on a dedicated queue, with dispatch options defined on the job.

Usage: python examples/reports_generate.py
"""

import asyncio

import actorjobs as aj

REPORTS: dict[int, list[int]] = {7: [3, 5, 8], 8: []}


class Reports:
    """The service that does the work. The job only connects it to the queue."""

    def generate(self, report_id: int, fmt: str) -> str:
        if report_id not in REPORTS:
            raise aj.Fail(f"Report {report_id} does not exist.")
        return f"{fmt}:{sum(REPORTS[report_id])}"


@aj.job("reports:failed")
def report_failed(failure: aj.Failure) -> str:
    """Tell the user. The transaction that dead-letters a report also creates this run."""
    report_id = failure.payload_sync(generate)["report_id"]
    return f"Sorry, we could not generate report {report_id}."


@aj.job(
    "reports:generate",
    queue="reports",
    retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.1)),
    timeout=30,
    on_failure=report_failed,
)
def generate(ctx: aj.JobContext, report_id: int, fmt: str = "pdf") -> str:
    """Generate a report. A `def` handler runs in a thread, so it can block."""
    # Passing only an ID keeps the run small and the data fresh.
    ctx.progress_sync(0.5, f"report {report_id}")
    return Reports().generate(report_id, fmt)


async def request_report(report_id: int, *, fmt: str = "pdf") -> aj.RunHandle[str]:
    """Dispatch a report. The rest of the application calls this function."""
    return await generate.options(tags=["report"]).dispatch(report_id, fmt=fmt)


async def main() -> None:
    runtime = aj.Runtime(jobs=[generate], queues={"reports": aj.Queue(concurrency=2)})
    async with runtime:
        print("generated:", await (await request_report(7)).result(timeout=60))
        print("generated:", await (await request_report(8, fmt="csv")).result(timeout=60))
        try:
            await (await request_report(9)).result(timeout=60)
        except aj.RunFailed as error:
            print("failed permanently:", error)
            [callback] = await runtime.runs.list(parent=error.run_id)
            print("told the user:", await report_failed.handle(callback.id).result(timeout=60))
        try:
            runtime.register(generate)
        except aj.errors.RegistrationClosed as error:
            print("cannot register:", error)
        page = await runtime.runs.list(queue="reports", tag="report")
        print("stored runs:", sorted(str(run.state) for run in page))


if __name__ == "__main__":
    asyncio.run(main())
