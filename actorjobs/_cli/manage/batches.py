"""`actorjobs batches`: list, show, cancel and retry batches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.manage.runs import Reason
from actorjobs._cli.output import print_json, print_list, print_table
from actorjobs._model.run import BatchInfo, Run, RunState
from actorjobs._runtime.redaction import redact_runs
from actorjobs._runtime.runtime import Runtime
from actorjobs._store.dependencies.batches import callback_batch_ids

app = typer.Typer(no_args_is_help=True)

BatchId = Annotated[str, typer.Argument(metavar="BATCH", help="The batch ID.")]

MAX_DEAD_LETTERS = 20


@app.command("list")
def list_batches(
    name: Annotated[str | None, typer.Option(help="Only batches with this name.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Show at most this many batches.")] = 20,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """List batches with their progress, newest first."""
    _print_batches(with_client(app_name, lambda runtime: runtime.batches.list(name=name, limit=limit)), as_json)


@app.command()
def show(batch_id: BatchId, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show a batch with its callbacks and its most recent dead letters."""

    async def work(runtime: Runtime) -> tuple[BatchInfo, Sequence[Run], Sequence[Run]]:
        info = await runtime.batches.get(batch_id)
        callbacks = [
            run
            for callback_batch in callback_batch_ids(batch_id)
            for run in await runtime.runs.list(batch=callback_batch)
        ]
        dead_letters = await runtime.runs.list(batch=batch_id, state=RunState.DEAD_LETTERED, limit=MAX_DEAD_LETTERS)
        return info, await redact_runs(runtime, callbacks), await redact_runs(runtime, dead_letters)

    info, callbacks, dead_letters = with_client(app_name, work)
    if as_json:
        print_json({"batch": info, "callbacks": list(callbacks), "dead_lettered": list(dead_letters)})
        return
    _print_batches([info], as_json)
    for title, runs in (("Callbacks", callbacks), ("Dead letters (newest first)", dead_letters)):
        if runs:
            rows = [(run.id, run.job, run.state, run.errors[-1].name if run.errors else run.reason) for run in runs]
            print_table(title, ("run", "job", "state", "last error"), rows)


@app.command()
def cancel(batch_id: BatchId, reason: Reason = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Cancel all runs in a batch. Its `finally_` callback still runs."""
    _print_batches([with_client(app_name, lambda runtime: runtime.batches.cancel(batch_id, reason=reason))], as_json)


@app.command()
def seal(batch_id: BatchId, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Seal an abandoned batch so that it can finish with the runs that it has.

    Use this if the process that was filling the batch has died.
    """
    _print_batches([with_client(app_name, lambda runtime: runtime.batches.seal(batch_id))], as_json)


@app.command()
def retry(batch_id: BatchId, reason: Reason = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Retry the failed runs in a batch and resume the batch."""
    _print_batches([with_client(app_name, lambda runtime: runtime.batches.retry(batch_id, reason=reason))], as_json)


def _print_batches(batches: Sequence[BatchInfo], as_json: bool) -> None:
    print_list(
        batches, ("batch", "name", "tenant", "state", "done", "failed", "total", "created"), _format_row, as_json
    )


def _format_row(batch: BatchInfo) -> Sequence[object]:
    return batch.id, batch.name, batch.tenant, batch.state, batch.done, batch.failed, batch.total, batch.created_at
