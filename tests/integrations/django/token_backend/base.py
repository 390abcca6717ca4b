"""A database backend that gets a password for each connection, as IAM backends do."""

import os
from pathlib import Path
from typing import Any

from django.db.utils import load_backend

backend: Any = load_backend(f"django.db.backends.{os.environ['DATABASE_URL'].partition(':')[0]}")


class DatabaseWrapper(backend.DatabaseWrapper):
    def get_connection_params(self) -> dict[str, Any]:
        params: dict[str, Any] = super().get_connection_params()
        params["password"] = Path(params.pop("token_file")).read_text()
        return params
