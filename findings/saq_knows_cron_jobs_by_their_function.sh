#!/usr/bin/env bash
# SAQ 0.26.4, PostgreSQL 18.1: a cron job is identified only by its function's name. If two cron jobs call the same
# function with different arguments, the second never runs, even on a different schedule. If two applications with
# separate queues in one database each have a `clean` function, each nightly job runs only on some nights. Nothing is
# logged.
#
# With `unique=False`, a worker instead creates another job every second until the scheduled time, and then runs them
# all: about 80,000 for a nightly job. The workaround is a uniquely named function for each cron job.
#
# Observed over 40 seconds, with jobs due every 10 seconds: `same function: north 4, south 0`, `two queues: shop 2, blog
# 2`, `unique=False: 33`.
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
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check saq==0.26.4 'psycopg[binary]==3.3.10' psycopg-pool==3.3.4 croniter==8.0.0
"$folder/venv/bin/python" - "$folder/socket" <<'END'
import asyncio
import logging
import sys
import time
from collections import Counter

from saq import CronJob, Queue, Worker

logging.disable()
EVERY_TEN_SECONDS = "* * * * * */10"
ran = Counter()


async def report(context, *, region):
    ran[region] += 1


async def clean(context):
    ran[context["worker"].queue.name] += 1


async def remind(context):
    ran["remind"] += 1


async def work(name, *jobs):
    queue = Queue.from_url(f"postgresql://finding@/postgres?host={sys.argv[1]}", name=name)
    await queue.connect()
    worker = Worker(queue, [], cron_jobs=jobs)
    running = asyncio.create_task(worker.start())
    await asyncio.sleep(40)
    worker.event.set()
    await running
    await queue.disconnect()


async def main():
    north = CronJob(report, EVERY_TEN_SECONDS, kwargs={"region": "north"})
    south = CronJob(report, "* * * * * 5-55/10", kwargs={"region": "south"})
    await asyncio.sleep(5 - time.time() % 10 + 10)
    await asyncio.gather(
        work("shop", CronJob(clean, EVERY_TEN_SECONDS)),
        work("blog", CronJob(clean, EVERY_TEN_SECONDS)),
        work("reports", north, south),
        work("reminders", CronJob(remind, EVERY_TEN_SECONDS, unique=False)),
    )
    print(f"same function: north {ran['north']}, south {ran['south']}")
    print(f"two queues: shop {ran['shop']}, blog {ran['blog']}")
    print(f"unique=False: {ran['remind']}")
    assert ran["north"] >= 3 and ran["south"] == 0, "The behavior has changed."
    assert ran["shop"] + ran["blog"] <= 5, "The behavior has changed."
    assert ran["remind"] >= 25, "The behavior has changed."


asyncio.run(main())
END
