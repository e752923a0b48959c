"""Runs a node on a small private file system."""

import contextlib
import subprocess
from pathlib import Path

import pytest

from tests.helpers.daemon import DAEMON, running
from tests.helpers.platforms import IS_LINUX
from tests.helpers.prerequisites import skip_if

MIB = 1024 * 1024


def fill(path, size):
    with path.open("wb") as file, contextlib.suppress(OSError):
        for _ in range(size // MIB):
            file.write(bytes(MIB))
            file.flush()


@contextlib.contextmanager
def small_disk_node(tmp_path, *, mib, daemon=DAEMON):
    """Yield a single node whose data is on a small tmpfs in its own mount namespace."""
    if not IS_LINUX:
        pytest.skip("needs Linux")
    disk = tmp_path / "disk"
    disk.mkdir()
    script = f'mount -t tmpfs -o size={mib}m tmpfs "$0" && exec "$@"'
    unshare_command = [
        "unshare",
        "--user",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        script,
        str(disk),
    ]
    if subprocess.run([*unshare_command, "true"], capture_output=True).returncode != 0:
        skip_if("unprivileged mount namespaces are not available")
    command = [*unshare_command, *daemon, "--listen", "127.0.0.1:0", "--data", str(disk / "node")]
    command += ["--disk-reserve-mib", "64"]
    with running(command, tmp_path / "log") as (process, address):
        yield address, Path(f"/proc/{process.pid}/root{disk}")
