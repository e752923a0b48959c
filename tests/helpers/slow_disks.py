"""Makes the journal syncs of real node processes slow, or hang."""

from statehouse.testing import processes
from statehouse.testing.node import Node

_SLOW_DISK_DAEMON_SCRIPT = """
import sys, time
from pathlib import Path
from statehouse_cluster.disk.files import RealFiles
from statehouse_server.daemon import main

directory = Path(sys.argv[sys.argv.index("--data") + 1]).parent
sync_data = RealFiles.sync_data

def slow_sync_data(self, handle):
    while (directory / "hang").exists():
        time.sleep(0.05)
    if (directory / "slow").exists():
        time.sleep(0.4)
    sync_data(self, handle)

RealFiles.sync_data = slow_sync_data
main()
"""


def install(monkeypatch) -> None:
    """Make nodes that start from now on obey `set_disk`."""
    python, *_, reserve_flag, reserve_mib = processes.DAEMON
    monkeypatch.setattr(
        processes,
        "DAEMON",
        (python, "-P", "-c", _SLOW_DISK_DAEMON_SCRIPT, reserve_flag, reserve_mib),
    )


def set_disk(node: Node, state: str) -> None:
    """Set the state of a node's disk: "slow", "hang" or "healthy"."""
    (node.directory / state).touch()
    for other in {"slow", "hang"} - {state}:
        (node.directory / other).unlink(missing_ok=True)
