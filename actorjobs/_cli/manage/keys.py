"""`actorjobs keys`: make and rotate the keys of encryption."""

from __future__ import annotations

from typing import Annotated

import typer

from actorjobs._cli.connection import AppOption, JsonOption, with_client
from actorjobs._cli.output import print_json, print_line
from actorjobs._codec.encryption import Keys

app = typer.Typer(help="Make and rotate the keys that encrypt payloads, results and errors.", no_args_is_help=True)


@app.command()
def new() -> None:
    """Print a new key."""
    typer.echo(Keys.generate())


@app.command()
def rotate(
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count.")] = False,
    decrypt: Annotated[bool, typer.Option("--decrypt", help="Write plain text, to turn encryption off.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Encrypt all that this namespace has stored with the first key. Exits with 1 if something is left."""
    found = with_client(app_name, lambda runtime: runtime.rotate_keys(dry_run=dry_run, decrypt=decrypt))
    left = {f"with the key {key}, which is missing here": count for key, count in found.missing_keys.items()}
    left |= {f"of {job}, left plain (give the --app with this job)": count for job, count in found.unknown_jobs.items()}
    left |= {"in use (rotate again)": found.missed, "corrupt": found.corrupt}
    if as_json:
        print_json({name: getattr(found, name) for name in found.__dataclass_fields__})
    else:
        print_line(f"values {'to write' if dry_run else 'written'} anew: {found.changed:,}")
        for what in filter(left.get, left):
            print_line(f"values {what}: {left[what]:,}")
    raise typer.Exit(1 if any(left.values()) else 0)
