"""`actorjobs dispatch`: dispatch one run, or one run per line of a file."""

from __future__ import annotations

import sys
from collections.abc import Generator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, BinaryIO

import typer

from actorjobs._admin.context import RunSync
from actorjobs._admin.operators.dispatch import with_request_digest
from actorjobs._admin.operators.entries import parse_exact, read_payload
from actorjobs._cli.app_loader import get_service_name, load_app
from actorjobs._cli.connection import AppOption, JsonOption, system_user
from actorjobs._cli.output import print_error, print_json, print_line, print_result, progress_bar
from actorjobs._cli.stdout import OutputFailed
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._model.principal import acting_as
from actorjobs._model.run import Envelope, Run, RunState
from actorjobs._runtime.runtime import Runtime, get_admin, get_definitions
from actorjobs._support.clock import seconds
from actorjobs._support.text import plural
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid, ResultInvalid, ResultTimeout, RunFailed
from actorjobs.telemetry.setup import configure

CHUNK_SIZE = 500


def dispatch(
    name: Annotated[str, typer.Argument(metavar="JOB", help="The name of the job.")],
    payload: Annotated[str | None, typer.Argument(metavar="JSON", help="The payload, as JSON.")] = None,
    file: Annotated[
        Path | None, typer.Option(help="A JSON Lines file with one payload per line, or - for standard input.")
    ] = None,
    queue: Annotated[str | None, typer.Option(help="Override the job's queue.")] = None,
    delay: Annotated[float | None, typer.Option(help="Delay the run by this many seconds.")] = None,
    priority: Annotated[int | None, typer.Option(min=0, max=9, help="From 0 to 9. Higher values start first.")] = None,
    key: Annotated[str | None, typer.Option(help="The idempotency key. Cannot be used with --file.")] = None,
    tenant: Annotated[str | None, typer.Option(help="The tenant of the run.")] = None,
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait for the run and print its result. Exit with status 1 if it fails.")
    ] = False,
    timeout: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", help="With --wait, exit with status 1 after this time. The run continues."),
    ] = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Dispatch a run of a job, or one run per line of a file."""
    if payload is not None and file is not None:
        raise InvalidOption("Specify either a JSON payload or --file with one payload per line.")
    if file is not None and key is not None:
        raise InvalidOption("--key applies to a single run and cannot be used with --file.")
    if file is not None and wait:
        raise InvalidOption("--wait applies to a single run and cannot be used with --file.")
    if timeout is not None:
        if not wait:
            raise InvalidOption("--timeout limits how long the command waits for the run. Add --wait.")
        seconds(timeout, "--timeout")
    options = {"queue": queue, "delay": delay, "priority": priority, "idempotency_key": key, "tenant": tenant}
    overrides = {option: value for option, value in options.items() if value is not None}
    value = None if payload is None else parse_exact(payload)
    runtime = load_app(app_name)
    with closing(configure(service_name=get_service_name(app_name))), acting_as(system_user(), via="cli"):
        if wait:
            _dispatch_and_wait(runtime, name, value, overrides, timeout, as_json)
        elif file is None:
            _dispatch_one(runtime, name, value, overrides, as_json)
        else:
            _dispatch_file(runtime, name, file, overrides, as_json)


@contextmanager
def _open_client(runtime: Runtime) -> Generator[RunSync]:
    """Open the runtime's own connections, which Django's `client_sync()` does not."""
    with Runtime.client_sync(runtime):
        yield partial(Runtime.run_sync, runtime)


def _build_envelope(runtime: Runtime, name: str, entered: Any, options: dict[str, Any]) -> Envelope:
    payload = read_payload(get_definitions(runtime)[name], entered)
    return with_request_digest(runtime.envelope(name, payload, **options), entered)


async def _dispatch(runtime: Runtime, envelopes: Sequence[Envelope]) -> Sequence[RunHandle[Any]]:
    return await get_admin(runtime).dispatcher.dispatch(runtime, envelopes) if envelopes else ()


def _dispatch_one(runtime: Runtime, name: str, payload: Any, options: dict[str, Any], as_json: bool) -> None:
    with _open_client(runtime) as run_sync:
        envelope = _build_envelope(runtime, name, payload, options)
        [accepted] = run_sync(partial(_dispatch, runtime, [envelope]))
    with _fall_back_to_stderr(f"Dispatched run {accepted.id}."):
        text = f"run {accepted.id}" + (" (existing)" if accepted.existing else "")
        print_result({"id": accepted.id, "existing": accepted.existing}, text, as_json)


def _dispatch_and_wait(
    runtime: Runtime, name: str, payload: Any, options: dict[str, Any], timeout: float | None, as_json: bool
) -> None:
    """Dispatch a run and print its redacted result, or raise the reason why it has none."""
    with _open_client(runtime) as run_sync:
        envelope = _build_envelope(runtime, name, payload, options)
        [handle] = run_sync(partial(_dispatch, runtime, [envelope]))
        if not as_json:
            print_error(f"Waiting for run {handle.id}" + (" (existing)." if handle.existing else "."))
        run, error = run_sync(partial(_wait, runtime, handle, timeout))
    with _fall_back_to_stderr(f"Dispatched run {handle.id}."):
        if as_json:
            print_json({"id": run.id, "existing": handle.existing, "state": run.state, "result": run.result})
        elif error is None:
            print_json(run.result)
    if error is not None:
        raise error


async def _wait(runtime: Runtime, handle: RunHandle[Any], timeout: float | None) -> tuple[Run, ActorJobsError | None]:
    """Wait for a run, and return it with the error of `result()`. Both are redacted."""
    error: ActorJobsError | None = None
    try:
        await handle.result(timeout)
    except (RunFailed, ResultTimeout, ResultInvalid) as caught:
        error = caught
    run = await handle.run()
    while run.state is not RunState.SUCCEEDED and run.replayed_as is not None:  # `result()` follows these too.
        run = await runtime.runs.get(run.replayed_as)
    redactor = (await get_admin(runtime).reports.redactors()).for_run(run)
    if error is not None:
        error.args = (redactor.text(str(error)),)
    return redactor.run(run), error


@contextmanager
def _fall_back_to_stderr(result: str) -> Generator[None]:
    """Write `result` to standard error if standard output fails inside the block.

    The runs have already been dispatched, so the user must still learn about them.
    """
    try:
        yield
        sys.stdout.flush()
    except OutputFailed:
        sys.stderr.write(f"actorjobs: {result}\n")
        raise


def _dispatch_file(runtime: Runtime, name: str, file: Path, options: dict[str, Any], as_json: bool) -> None:
    """Dispatch a run per valid line, and exit with status 2 if any line is rejected."""
    accepted = 0
    rejected: list[tuple[int, str]] = []
    with _open_input(file) as lines, _open_client(runtime) as run_sync, progress_bar(hidden=as_json) as bar:
        task = bar.add_task(name, total=None)
        numbered = ((number, line.strip()) for number, line in enumerate(lines, start=1) if line.strip())
        while chunk := list(islice(numbered, CHUNK_SIZE)):
            envelopes: list[Envelope] = []
            for number, line in chunk:
                try:
                    envelopes.append(_build_envelope(runtime, name, parse_exact(line), options))
                except PayloadInvalid as error:
                    rejected.append((number, str(error)))
            try:
                run_sync(partial(_dispatch, runtime, envelopes))
            except BaseException:
                if accepted:  # The earlier chunks are committed, so the user must not dispatch them again.
                    _print_summary(accepted, rejected, as_json)
                raise
            accepted += len(envelopes)
            bar.update(task, completed=accepted)
    _print_summary(accepted, rejected, as_json)
    if rejected:
        raise typer.Exit(2)


def _open_input(file: Path) -> BinaryIO:
    if str(file) == "-":
        return sys.stdin.buffer
    try:
        return file.open("rb")
    except OSError as error:
        raise InvalidOption(f"Cannot read {file}: {error.strerror}.") from None


def _print_summary(accepted: int, rejected: list[tuple[int, str]], as_json: bool) -> None:
    result = f"{plural(accepted, 'run')} accepted, {plural(len(rejected), 'line')} rejected."
    with _fall_back_to_stderr(result):
        if as_json:
            lines = [{"line": number, "reason": reason} for number, reason in rejected]
            print_json({"accepted": accepted, "rejected": lines})
            return
        print_line(result)
    for number, reason in rejected:
        print_error(f"Line {number}: {reason}")
