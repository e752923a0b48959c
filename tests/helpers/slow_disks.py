"""Makes the journal syncs of real node processes slow, or those or their RocksDB writes hang."""

from statehouse.testing import processes
from statehouse.testing.node import Node

from tests.helpers import forking

_FAULTS = {"slow", "hang", "hang-write", "hang-write-with-gil"}
"""The first two affect journal syncs, and the others RocksDB writes."""

_SLOW_DISK_DAEMON_SCRIPT = """
import ctypes, os, sys, time
from pathlib import Path
from statehouse_cluster.disk.files import RealFiles
from statehouse_server.daemon import main
from statehouse_server.storage.database import Database

directory = Path(sys.argv[sys.argv.index("--data") + 1]).parent
sync_data = RealFiles.sync_data

def slow_sync_data(self, handle):
    while (directory / "hang").exists():
        time.sleep(0.05)
    if (directory / "slow").exists():
        time.sleep(0.4)
    sync_data(self, handle)

def hanging_write(self, puts, deletes, write=Database.write):
    while (directory / "hang-write").exists():
        time.sleep(0.05)
    if (marker := directory / "hang-write-with-gil").exists():
        # One call that keeps the GIL throughout, as a write of rocksdict does.
        script = f"while [ -e '{marker}' ] && kill -0 {os.getpid()}; do sleep 0.2; done"
        ctypes.PyDLL(None).system(script.encode())
    write(self, puts, deletes)

RealFiles.sync_data = slow_sync_data
Database.write = hanging_write
main()
"""


def install(monkeypatch) -> None:
    """Make nodes that start from now on obey `set_disk`."""
    python, *_, reserve_flag, reserve_mib = processes.DAEMON
    script = forking.script("statehouse_server", _SLOW_DISK_DAEMON_SCRIPT)
    monkeypatch.setattr(
        processes,
        "DAEMON",
        (python, "-P", "-c", script, reserve_flag, reserve_mib),
    )


def set_disk(node: Node, state: str) -> None:
    """Set the state of a node's disk: "healthy", or one of `_FAULTS`."""
    (node.directory / state).touch()
    for other in _FAULTS - {state}:
        (node.directory / other).unlink(missing_ok=True)
