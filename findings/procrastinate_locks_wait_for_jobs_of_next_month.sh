#!/usr/bin/env bash
# procrastinate 3.10.0, PostgreSQL 18.1: jobs with the same `lock` run in creation order, including jobs that are not
# due yet. A job that is scheduled for next month, or is waiting for a retry, blocks all later jobs with its lock. They
# stay in the `todo` state with no explanation. Only a job with a higher priority can overtake it.
#
# Observed: `done: another customer, urgent`, `waiting: next month, today`.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install PostgreSQL from conda-forge."; exit 2; }
folder=$(mktemp -d)
owner=$(id -un)
[ "$owner" != root ] || owner=nobody # PostgreSQL does not run as root.
as_owner() { if [ "$(id -un)" = root ]; then setpriv --reuid "$owner" --clear-groups "$@"; else "$@"; fi; }
trap 'as_owner "$folder/env/bin/pg_ctl" -D "$folder/data" -m immediate stop > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  postgresql=18.1 > /dev/null
chmod 755 "$folder" && mkdir "$folder/data" "$folder/socket" && chown "$owner" "$folder/data" "$folder/socket"
cd "$folder"
as_owner env/bin/initdb -D "$folder/data" -U finding --auth=trust > /dev/null
as_owner env/bin/pg_ctl -D "$folder/data" -w -l "$folder/data/log" -o "-c listen_addresses= -k $folder/socket" start > /dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check procrastinate==3.10.0 'psycopg[binary]==3.3.2'
"$folder/venv/bin/python" - "$folder/socket" <<'END'
import asyncio
import sys

import procrastinate

address = f"host={sys.argv[1]} user=finding dbname=postgres"
app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=address))


@app.task(name="report")
async def report(what):
    pass


async def main():
    async with app.open_async():
        await app.schema_manager.apply_schema_async()
        await report.configure(lock="customer 7", schedule_in={"days": 30}).defer_async(what="next month")
        await report.configure(lock="customer 7").defer_async(what="today")
        await report.configure(lock="customer 7", priority=1).defer_async(what="urgent")
        await report.configure(lock="customer 8").defer_async(what="another customer")
        await app.run_worker_async(wait=False, install_signal_handlers=False)
        jobs = await app.job_manager.list_jobs_async()
    done = sorted(job.task_kwargs["what"] for job in jobs if job.status == "succeeded")
    waiting = [job.task_kwargs["what"] for job in jobs if job.status == "todo"]
    print(f"done: {', '.join(done)}\nwaiting: {', '.join(waiting)}")
    assert done == ["another customer", "urgent"] and waiting == ["next month", "today"], "The behavior has changed."


asyncio.run(main())
END
