#!/usr/bin/env bash
# SAQ 0.26.4, PostgreSQL 18.1: only one job per `group_key` runs at a time. While such a job runs, jobs without a group
# do not start, however many slots are free. Jobs in other groups do. One long job with a group therefore blocks all
# ordinary jobs, which stay `queued` with nothing in the log.
#
# Observed: `alongside a job without a group: ordinary, of another group`, `alongside a job with a group: of another group`.
#
# Cause: the dequeue query requires `group_key NOT IN` the running groups. For NULL, that is true only if the list is
# empty.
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
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check saq==0.26.4 'psycopg[binary]==3.3.10' psycopg-pool==3.3.4
"$folder/venv/bin/python" - "$folder/socket" <<'END'
import asyncio
import logging
import sys

from saq import Queue, Worker

logging.disable()
ran, end = [], asyncio.Event()


async def export(context):
    await end.wait()


async def mail(context, *, what):
    ran.append(what)


async def run_alongside(group):
    ran.clear()
    end.clear()
    queue = Queue.from_url(f"postgresql://finding@/postgres?host={sys.argv[1]}")
    await queue.connect()
    worker = Worker(queue, [export, mail], concurrency=10)
    running = asyncio.create_task(worker.start())
    await queue.enqueue("export", timeout=60, group_key=group)
    await asyncio.sleep(2)
    await queue.enqueue("mail", what="ordinary")
    await queue.enqueue("mail", what="of another group", group_key="customer 8")
    await asyncio.sleep(5)
    seen = sorted(ran, reverse=True)
    end.set()
    await asyncio.sleep(3)
    assert len(ran) == 2, "The behavior has changed."
    worker.event.set()
    await running
    await queue.disconnect()
    return seen


async def main():
    without, within = await run_alongside(None), await run_alongside("customer 7")
    print(f"alongside a job without a group: {', '.join(without)}\nalongside a job with a group: {', '.join(within)}")
    assert without == ["ordinary", "of another group"] and within == ["of another group"], "The behavior has changed."


asyncio.run(main())
END
