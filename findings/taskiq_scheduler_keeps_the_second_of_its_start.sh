#!/usr/bin/env bash
# taskiq 0.13.0: a task with the cron expression `* * * * *` does not run at the start of the minute. `taskiq scheduler`
# runs it at startup and then every 60 seconds, so a scheduler that starts 30 seconds into a minute is always 30 seconds
# late. With `--skip-first-run`, the task runs at the start of each minute.
#
# Observed, as the seconds at which the task ran: `by default: 32 32`, `--skip-first-run: 0 0`. Both schedulers start 30
# seconds into a minute, and the script takes two to three minutes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check taskiq==0.13.0
cd "$folder"
cat > tick.py <<'END'
import os
import time

from taskiq import InMemoryBroker, TaskiqScheduler
from taskiq.schedule_sources import LabelScheduleSource

broker = InMemoryBroker()
scheduler = TaskiqScheduler(broker, [LabelScheduleSource(broker)])


@broker.task(schedule=[{"cron": "* * * * *"}])
async def tick():
    with open(os.environ["SEEN"], "a") as seen:
        seen.write(f"{int(time.time() % 60)}\n")
END
sleep $(((90 - $(date +%-S)) % 60))
SEEN=default timeout 115 bin/taskiq scheduler tick:scheduler --log-level ERROR &
SEEN=skipped timeout 115 bin/taskiq scheduler tick:scheduler --log-level ERROR --skip-first-run &
wait
echo "by default: $(xargs < default)"
echo "--skip-first-run: $(xargs < skipped)"
python3 - <<'END'
late = [int(line) for line in open("default")]
on_time = [int(line) for line in open("skipped")]
assert len(late) == len(on_time) == 2, "The behavior has changed."
assert min(late) >= 30 and max(on_time) <= 1, "The behavior has changed."
END
