#!/usr/bin/env bash
# django-configurations 2.5.1 on Python 3.15.1: loading the settings raises AttributeError, so no command can start.
#
# The package is pure Python and installs on 3.15, so we expected it to work there. However, its import hook defines
# only load_module(), to which 3.15 no longer falls back. The message says that ConfigurationLoader has no attribute
# exec_module. Needs micromamba.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
micromamba create -qy -p "$directory/python" --override-channels -c conda-forge python=3.15.1 pip
python=$directory/python/bin/python
"$python" -m pip install -q --disable-pip-version-check django==6.1.4 django-configurations==2.5.1

cd "$directory"
cat >settings.py <<'PY'
from configurations import Configuration

class Production(Configuration):
    TIME_ZONE = "UTC"
PY
DJANGO_SETTINGS_MODULE=settings DJANGO_CONFIGURATION=Production "$python" - <<'PY'
import configurations

try:
    configurations.setup()
except AttributeError as error:
    print(repr(error))
    assert error.name == "exec_module"
else:
    raise SystemExit("The settings now load.")
PY
