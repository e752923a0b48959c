"""A node on a small file system of its own."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

from tests.chaos.needs import needs
from tests.helpers.daemon import DAEMON, running

MIB = 1024 * 1024


def fill(path, size):
    with path.open("wb") as file, contextlib.suppress(OSError):
        for _ in range(size // MIB):
            file.write(bytes(MIB))
            file.flush()


@contextlib.contextmanager
def small_disk_node(tmp_path, *, mib, daemon=DAEMON):
    """A node alone whose data lies on a small disk of its own, mounted for its process only."""
    disk = tmp_path / "disk"
    disk.mkdir()
    script = f'mount -t tmpfs -o size={mib}m tmpfs "$0" && exec "$@"'
    isolated = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", script, str(disk)]
    if subprocess.run([*isolated, "true"], capture_output=True).returncode != 0:
        needs("it lets nobody mount a disk in a namespace of its own")
    command = [*isolated, *daemon, "--listen", "127.0.0.1:0", "--data", str(disk / "node")]
    command += ["--disk-reserve-mib", "64"]
    with running(command, tmp_path / "log") as (process, address):
        yield address, Path(f"/proc/{process.pid}/root{disk}")
