"""Run SeaweedFS, an S3-compatible server, for a test."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx

from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS

INSTALLED = ROOT / ".services" / "seaweedfs" / "bin"
NO_SEAWEEDFS = "SeaweedFS is not installed. Run scripts/install/seaweedfs, then try again."


def find_seaweedfs() -> str | None:
    """Find the executable on PATH, or where scripts/install/seaweedfs installed it."""
    return shutil.which("weed", path=os.pathsep.join([os.environ.get("PATH", ""), str(INSTALLED)]))


@contextmanager
def s3_server(program: str, directory: Path, bucket: str) -> Iterator[dict[str, str]]:
    """Run a server with one bucket, and yield the environment variables for a client."""
    ports = {name: free_port() for name in ("master", "volume", "filer", "s3")}
    flags = [f"-{name}.port={port}" for name, port in ports.items()]
    flags += [f"-{name}.port.grpc={free_port()}" for name in ports]
    identities = [
        {"name": "jobs", "credentials": [{"accessKey": "jobs", "secretKey": "secret"}], "actions": ["Admin"]},
        {"name": "anonymous", "actions": ["Admin"]},  # This lets the test create the bucket without a signature.
    ]
    config = directory / "s3.json"
    config.write_text(json.dumps({"identities": identities}))
    flags += [f"-dir={directory}", f"-s3.config={config}", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64"]
    endpoint = f"http://127.0.0.1:{ports['s3']}"
    log = directory / "server.log"
    with log.open("w") as output:
        command = [program, "server", "-s3", "-ip=127.0.0.1", "-volume.max=10", *flags]
        process = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not _can_write(f"{endpoint}/{bucket}"):
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
        yield {
            "AWS_ENDPOINT": endpoint,
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "jobs",
            "AWS_SECRET_ACCESS_KEY": "secret",
        }
    finally:
        process.kill()
        process.wait()


def _can_write(bucket_url: str) -> bool:
    try:
        httpx.put(bucket_url, timeout=TIMEOUT_SECONDS, trust_env=False)
        return httpx.put(f"{bucket_url}/ready", content=b"ready", timeout=TIMEOUT_SECONDS, trust_env=False).is_success
    except httpx.TransportError:
        return False
