"""Disk and clock faults: full, failing and slow disks, and clock skew."""

import errno
import os
import random
import signal
import subprocess
import time
from pathlib import Path

from statehouse import Statehouse, StatehouseError
from tests.chaos.cluster import START_TIMEOUT_S, Cluster, Node, set_clock
from tests.chaos.faults import Fault

EXIT_FAULT = 70
EXIT_TIMEOUT_S = 40.0
SYNCS = ("fdatasync", "fsync")


class FullDisk(Fault):
    """A node with a completely full disk must stop or reject writes, without losing data.

    Applies only to nodes that have a small disk.
    """

    kind = "full disk"
    free_bytes = 0

    def inject(self, cluster: Cluster) -> str:
        candidates = [node for node in cluster.members if node.small_disk]
        if not candidates:
            return ""
        self._node = candidates[self._pick % len(candidates)]
        if self.at_leader:
            transfer_leadership(cluster, self._node)
        self._node.may_exit = True
        self._fill(self._node.data / "filler")
        return self._node.name

    def heal(self, cluster: Cluster) -> None:
        node = self._node
        (node.data / "filler").unlink()
        # The node may have just hit the full disk and be about to exit.
        cluster.wait_until(
            lambda: not node.is_running or cluster.status(node) is not None,
            f"{node.name} neither responds nor exits",
            START_TIMEOUT_S,
        )
        node.may_exit = False
        if not node.is_running:
            cluster.wait_exited(node, (EXIT_FAULT,), 0)
            cluster.start(node)

    def _fill(self, filler: Path) -> None:
        """Allocate all free space except `free_bytes`, while the node keeps writing."""
        disk = os.statvfs(filler.parent)
        target_bytes = disk.f_bavail * disk.f_frsize - self.free_bytes
        allocated, step = 0, target_bytes
        descriptor = os.open(filler, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            while step >= disk.f_frsize and allocated < target_bytes:
                try:
                    os.posix_fallocate(descriptor, allocated, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 2
                else:
                    allocated += step
        finally:
            os.close(descriptor)


class LowDisk(FullDisk):
    """Free space below the reserve: the leader rejects writes and keeps serving reads."""

    kind = "low disk"
    free_bytes = 24 * 1024 * 1024


class SyncFails(Fault):
    """Every fsync fails. The node must stop instead of retrying."""

    kind = "sync fails"

    def inject(self, cluster: Cluster) -> str:
        self._node = self.victim(cluster)
        injections = [f"inject={call}:error=EIO" for call in SYNCS]
        self._tracer = _trace(self._node, injections)
        return self._node.name

    def hold(self, cluster: Cluster) -> None:
        cluster.wait_exited(self._node, (EXIT_FAULT,), EXIT_TIMEOUT_S)
        self._tracer.wait()

    def heal(self, cluster: Cluster) -> None:
        cluster.start(self._node)


class SlowDisk(Fault):
    kind = "slow disk"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._delay_us = rng.choice([5_000, 40_000, 150_000])

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        self._tracer = delay_syncs(node, self._delay_us)
        return f"{node.name}, {self._delay_us // 1000} ms per fsync"

    def heal(self, cluster: Cluster) -> None:
        self._tracer.send_signal(signal.SIGINT)
        self._tracer.wait()


class ClockJump(Fault):
    """The leader's wall clock jumps forwards or backwards; commit times must not decrease."""

    kind = "clock jump"
    alarms = ()

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._offset_s = rng.choice([-3600, -600, -30, 30, 600, 3600])

    def inject(self, cluster: Cluster) -> str:
        self._node = cluster.wait_leader()
        set_clock(self._node, self._offset_s)
        return f"{self._node.name}, {self._offset_s:+d} s"

    def heal(self, cluster: Cluster) -> None:
        set_clock(self._node, 0)


def transfer_leadership(cluster: Cluster, node: Node) -> None:
    """Try to transfer leadership to the node; failures are ignored."""
    with Statehouse(cluster.endpoints, timeout=5.0) as client:
        try:
            if cluster.wait_leader() is not node:
                client.cluster.transfer_leadership(node.name)
        except StatehouseError:
            return


def delay_syncs(node: Node, delay_us: int) -> subprocess.Popen[bytes]:
    """Slow down every fsync of the node, until it or the returned process ends."""
    return _trace(node, [f"inject={call}:delay_exit={delay_us}" for call in SYNCS])


def _trace(node: Node, injections: list[str]) -> subprocess.Popen[bytes]:
    """Attach strace with these fault injections and wait until it is attached."""
    if node.process is None:
        raise RuntimeError(f"{node.name} is not running")
    options = [argument for injection in injections for argument in ("-e", injection)]
    trace_options = ["-f", "-qq", "-o", os.devnull, "-e", f"trace={','.join(SYNCS)}"]
    tracer = subprocess.Popen(
        ["strace", *trace_options, *options, "-p", str(node.process.pid)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    while node.process.poll() is None and tracer.poll() is None and not _is_traced(node):
        time.sleep(0.01)
    return tracer


def _is_traced(node: Node) -> bool:
    if node.process is None:
        return False
    status = f"/proc/{node.process.pid}/status"
    try:
        with open(status) as lines:
            return any(line.startswith("TracerPid:") and line.split()[1] != "0" for line in lines)
    except (FileNotFoundError, ProcessLookupError):
        return False
