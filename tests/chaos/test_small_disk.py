"""Erasure, retention and backup on a real file system with less free space than data."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from random import Random

import pytest
from statehouse.errors import StorageFullError

from statehouse import Statehouse, TransactionAbortedError
from tests.helpers.shell import CTL
from tests.helpers.small_disk import MIB, fill, small_disk_node
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

# History can be trimmed after a second instead of an hour.
FAST_TRIM_DAEMON = [
    sys.executable,
    "-c",
    "from statehouse_server.core import limits; limits.DEDUP_WINDOW_US = 10**6;"
    "from statehouse_server.daemon import main; main()",
]


def accepts(client, key, value):
    """Whether a write is accepted; False if the disk is full."""
    try:
        client.put("support", key, value)
    except (StorageFullError, TransactionAbortedError) as error:
        if not isinstance(getattr(error, "cause", None) or error, StorageFullError):
            raise
        return False
    return True


def files_with(disk, secret):
    names = []
    for path in disk.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if secret in path.read_bytes():
                names.append(path.name)
    return names


def test_erasure_needs_less_space_than_the_agent_takes(tmp_path):
    secret, random = os.urandom(64), Random(1)
    with small_disk_node(tmp_path, mib=512) as (address, disk), Statehouse(address) as client:
        client.put("support", "ticket/5", secret)
        for _ in range(400):
            client.put("support", f"ticket/{random.randrange(10**6)}", random.randbytes(500_000))
        fill(disk / "filler", shutil.disk_usage(disk).free - 110 * MIB)
        assert files_with(disk, secret[16:48])
        assert client.erase("support", everything=True, reason="asked", timeout=60).waiting == ()
        assert files_with(disk, secret[16:48]) == []
        eventually(lambda: accepts(client, "later", 1))


def test_full_node_can_be_backed_up_and_is_freed_by_retention(tmp_path):
    random = Random(1)
    node = small_disk_node(tmp_path, mib=640, daemon=FAST_TRIM_DAEMON)
    with node as (address, disk), Statehouse(address) as client:
        client.put("other", "key", 1)
        for _ in range(400):
            client.put("support", f"checkpoint/{random.randrange(10)}", random.randbytes(500_000))

        def is_full():
            # The node frees some space by itself when it truncates its logs.
            excess_bytes = shutil.disk_usage(disk).free - 60 * MIB
            fill(disk / f"filler-{random.random()}", excess_bytes)
            return not accepts(client, "probe", 1)

        eventually(is_full)
        environment = {**os.environ, "STATEHOUSE_URL": address}
        subprocess.run([*CTL, "backup", tmp_path / "full.backup"], env=environment, check=True)
        eventually(is_full)
        client.remove_agent("other")
        client.retention.set(versions=1)
        eventually(lambda: shutil.disk_usage(disk).free > 200 * MIB)
        eventually(lambda: accepts(client, "later", 1))
