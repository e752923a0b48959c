"""Runs SeaweedFS, an S3-compatible server, on loopback or inside a private network namespace."""

import json
import secrets
import shutil
import subprocess
from contextlib import contextmanager

import psutil
from obstore.exceptions import BaseError
from obstore.store import S3Store
from statehouse.testing.processes import free_base_port

from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import eventually

BUCKET = "backups"
LIMITED_KEYS = {
    "write-only": ["Write"],
    "read-write": ["Read", "Write"],
    "read-only": ["Read", "List"],
}
"""More values for AWS_ACCESS_KEY_ID, which share the secret, and what each may do in the bucket."""


def _bound_hosts(pid):
    return {connection.laddr.ip for connection in psutil.Process(pid).net_connections()}


@contextmanager
def seaweedfs(directory, host="127.0.0.1"):
    """Yield the environment variables with which a client reaches the bucket."""
    skip_if("" if shutil.which("weed") else "SeaweedFS is not installed")
    key, secret = f"KEY{secrets.token_hex(8)}", secrets.token_hex(16)
    credentials = [{"accessKey": key, "secretKey": secret}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write"]}
    limited = [
        {
            "name": name,
            "credentials": [{"accessKey": name, "secretKey": secret}],
            "actions": [f"{action}:{BUCKET}" for action in actions],
        }
        for name, actions in LIMITED_KEYS.items()
    ]
    (directory / "s3.json").write_text(json.dumps({"identities": [identity, *limited]}))
    services = ("s3", "master", "volume", "filer")
    flags = [f"-{service}.port{kind}" for service in services for kind in ("", ".grpc")]
    base = free_base_port(len(flags))
    command = [
        *("weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
        *("-master.telemetry=false", "-master.raftHashicorp", "-master.electionTimeout=1s"),
        *("-master.volumeSizeLimitMB=256", "-volume.max=16", "-volume.minFreeSpace=0"),
        *("-s3", "-s3.config=s3.json", f"-s3.ip.bind={host}", "-s3.port.iceberg=0"),
        *("-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"),
        *(f"{flag}={base + number}" for number, flag in enumerate(flags)),
    ]
    environment = {
        "AWS_ENDPOINT": f"http://{host}:{base}",
        "AWS_ACCESS_KEY_ID": key,
        "AWS_SECRET_ACCESS_KEY": secret,
    }
    store = S3Store(
        BUCKET,
        config=environment,
        client_options={"allow_http": True},
        retry_config={"max_retries": 0},
    )

    def is_writable():
        if server.poll() is not None:
            raise RuntimeError((directory / "log").read_text())
        try:
            return store.put(
                "ready", b"ready"
            )  # An administrator's first write creates the bucket.
        except (BaseError, OSError) as error:
            raise AssertionError(error) from None

    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as server,
    ):
        try:
            eventually(is_writable, description="SeaweedFS to accept writes")
            assert _bound_hosts(server.pid) <= {"127.0.0.1", "::ffff:127.0.0.1", host}
            yield environment
        finally:
            server.kill()
