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


def _in_mount_namespace(script):
    """Return a command that runs a shell script where it may mount, or skip the test."""
    if not IS_LINUX:
        pytest.skip("needs Linux")
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c"]
    if subprocess.run([*command, "mount -t tmpfs tmpfs /tmp"], capture_output=True).returncode != 0:
        skip_if("unprivileged mount namespaces are not available")
    return [*command, script]


def on_small_disk(daemon, *, mib):
    """Wrap a node's command, so that its `--data` is a tmpfs that lasts as long as its process."""
    script = f"""
        for word; do [ "$previous" = --data ] && data=$word; previous=$word; done
        mkdir -p "$data" && mount -t tmpfs -o size={mib}m tmpfs "$data" &&
        exec "$@" --disk-reserve-mib 64
    """
    return (*_in_mount_namespace(script), "sh", *daemon)


@contextlib.contextmanager
def small_disk_node(tmp_path, *, mib, daemon=DAEMON):
    """Yield a single node whose data is on a small tmpfs in its own mount namespace."""
    disk = tmp_path / "disk"
    disk.mkdir()
    command = _in_mount_namespace(f'mount -t tmpfs -o size={mib}m tmpfs "$0" && exec "$@"')
    command += [str(disk), *daemon, "--listen", "127.0.0.1:0", "--data", str(disk / "node")]
    command += ["--disk-reserve-mib", "64"]
    with running(command, tmp_path / "log") as (process, address):
        yield address, Path(f"/proc/{process.pid}/root{disk}")
