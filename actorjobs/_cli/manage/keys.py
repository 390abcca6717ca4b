"""`actorjobs keys`: generate and rotate encryption keys."""

from __future__ import annotations

from typing import Annotated

import typer

from actorjobs._cli.connection import JsonOption, with_client
from actorjobs._cli.output import print_json, print_line
from actorjobs._codec.encryption import Keys
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.text import plural

app = typer.Typer(no_args_is_help=True)


@app.command()
def new() -> None:
    """Generate and print a new key."""
    typer.echo(Keys.generate())


@app.command()
@with_client
async def rotate(
    runtime: Runtime,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the values to rewrite.")] = False,
    decrypt: Annotated[
        bool, typer.Option("--decrypt", help="Rewrite values as plaintext, and stop requiring a key.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Re-encrypt all data in this namespace with the first key.

    Exits with status 1 if any values are skipped.
    """
    rotation = await runtime.rotate_keys(dry_run=dry_run, decrypt=decrypt)
    skipped = {f"encrypted with the missing key {key}": count for key, count in rotation.missing_keys.items()}
    skipped |= {
        f"of unknown job {job}, left unencrypted (pass an --app that has this job)": count
        for job, count in rotation.unknown_jobs.items()
    }
    skipped |= {"in use (rotate again)": rotation.missed, "with corrupt data": rotation.corrupt}
    if as_json:
        print_json(rotation)
    else:
        verb = "decrypt" if decrypt else "re-encrypt"
        action = f"Would {verb}" if dry_run else f"{verb.capitalize()}ed"
        print_line(f"{action} {_format_count(rotation.changed)}.")
        for reason in filter(skipped.get, skipped):
            print_line(f"Skipped {_format_count(skipped[reason])} {reason}.")
    raise typer.Exit(1 if any(skipped.values()) else 0)


def _format_count(count: int) -> str:
    return plural(count, "value", "{:,}".format)
