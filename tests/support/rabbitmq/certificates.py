"""Certificates for private nodes, generated with the `openssl` command."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path


def has_openssl() -> bool:
    return shutil.which("openssl") is not None


@dataclass(frozen=True)
class Pair:
    """A certificate and its key."""

    certificate: Path
    key: Path


class Authority:
    """A self-signed certificate authority that keeps its files in `directory`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._root = self._generate(
            "authority", "-x509", "-subj", "/CN=tests", "-addext", "keyUsage=critical,keyCertSign"
        )

    @property
    def file(self) -> Path:
        """The CA certificate for clients to trust."""
        return self._root.certificate

    def issue(self, host: str) -> Pair:
        """Issue a server certificate for a hostname or IP address."""
        kind = "IP" if host.replace(".", "").isdigit() else "DNS"
        authority = ("-CA", str(self._root.certificate), "-CAkey", str(self._root.key))
        names = ("-addext", f"subjectAltName={kind}:{host}", "-addext", "basicConstraints=critical,CA:FALSE")
        return self._generate(host, "-x509", *authority, "-subj", f"/CN={host}", *names)

    def _generate(self, name: str, *options: str) -> Pair:
        pair = Pair(self._directory / f"{name}.crt", self._directory / f"{name}.key")
        files = ("-keyout", str(pair.key), "-out", str(pair.certificate))
        curve = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
        subprocess.run(["openssl", "req", *options, *curve, "-days", "2", *files], check=True, capture_output=True)
        return pair
