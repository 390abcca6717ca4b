#!/usr/bin/env bash
# croniter 6.1.0 to 8.0.0: a daily job at 02:30 fires twice when the clocks go back from 03:00 to 02:00, once in summer
# time and once in winter time. Cron runs such a job once. So did croniter 6.0.0, but it was an hour late the next day.
# Upgrading croniter therefore changes the behavior of the schedulers that use it.
#
# Observed in Europe/Berlin: `8.0.0: 25 02:30+02:00, 25 02:30+01:00, 26 02:30+01:00`, `6.0.0: 25 02:30+02:00, 26
# 03:30+01:00, 27 02:30+01:00`.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat > "$folder/next.py" <<'END'
from datetime import datetime
from zoneinfo import ZoneInfo

from croniter import croniter

ticks = croniter("30 2 * * *", datetime(2026, 10, 25, 0, 0, tzinfo=ZoneInfo("Europe/Berlin")))
print(", ".join(f"{tick:%d %H:%M}{tick.isoformat()[-6:]}" for tick in (ticks.get_next(datetime) for _ in range(3))))
END
for version in 8.0.0 6.0.0; do
  python3 -m venv --clear "$folder/venv"
  "$folder/venv/bin/pip" install --quiet --disable-pip-version-check "croniter==$version" tzdata==2025.2
  "$folder/venv/bin/python" "$folder/next.py" > "$folder/$version"
  echo "$version: $(cat "$folder/$version")"
done
grep -qx '25 02:30+02:00, 25 02:30+01:00, 26 02:30+01:00' "$folder/8.0.0" || { echo "The behavior has changed."; exit 1; }
grep -qx '25 02:30+02:00, 26 03:30+01:00, 27 02:30+01:00' "$folder/6.0.0" || { echo "The behavior has changed."; exit 1; }
