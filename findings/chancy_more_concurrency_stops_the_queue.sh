#!/usr/bin/env bash
# chancy 0.26.0, PostgreSQL 18.1: a queue's settings can be changed while its workers run. However, a busy worker then
# takes no more jobs from the queue until its current jobs finish, and only then applies the settings. Raising
# `concurrency` on a queue with a backlog therefore stalls it for as long as its longest job takes.
#
# Observed with two queues, each with one long job and free slots: `left alone: 3 of 3 short jobs done alongside the long
# one`, `concurrency from 2 to 20: 0 of 3 short jobs done alongside the long one`. All finish after the long jobs do.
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
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check chancy==0.26.0 'psycopg[binary]==3.3.10'
cat > shop.py <<'END'
import asyncio
import logging
import sys

from chancy import Chancy, Queue, Worker, job

logging.disable()
begun, done, end = [], [], asyncio.Event()


@job()
async def export(*, queue: str):
    begun.append(queue)
    await end.wait()


@job()
async def mail(*, queue: str):
    done.append(queue)


def queue(name, concurrency):
    return Queue(name, concurrency=concurrency, polling_interval=1, executor="chancy.executors.asyncex.AsyncExecutor")


async def push(chancy, what):
    for name in "alone", "raised":
        await chancy.push(what.job.with_queue(name).with_kwargs(queue=name))


async def main():
    async with Chancy(f"postgresql://finding@/postgres?host={sys.argv[1]}") as chancy:
        await chancy.migrate()
        await chancy.declare(queue("alone", 2))
        await chancy.declare(queue("raised", 2))
        async with Worker(chancy):
            await push(chancy, export)
            while len(begun) < 2:
                await asyncio.sleep(0.1)
            await chancy.declare(queue("raised", 20), upsert=True)
            await asyncio.sleep(12)  # Workers poll for changes every ten seconds.
            for _ in range(3):
                await push(chancy, mail)
            await asyncio.sleep(8)
            alone, raised = done.count("alone"), done.count("raised")
            end.set()
            await asyncio.sleep(5)
    print(f"left alone: {alone} of 3 short jobs done alongside the long one")
    print(f"concurrency from 2 to 20: {raised} of 3 short jobs done alongside the long one")
    assert (alone, raised, len(done)) == (3, 0, 6), "The behavior has changed."


if __name__ == "__main__":
    asyncio.run(main())
END
venv/bin/python shop.py "$folder/socket"
