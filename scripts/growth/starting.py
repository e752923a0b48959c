"""Measures the startup time of a node and of the CLI, and a node's idle memory."""

from __future__ import annotations

import resource
import subprocess
import sys
import time
from typing import NamedTuple

from statehouse.testing import LocalCluster

from scripts.growth.processes import memory_mib
from tests.helpers.waiting import eventually

_SETTLED_S = 1.0


class Start(NamedTuple):
    """Seconds from process start until the node serves, and its idle RSS in MiB."""

    seconds: float
    memory_mib: float


def start(cluster: LocalCluster) -> Start:
    """Start the cluster's first node and leave it running."""
    node = cluster.node(1)
    node.log.unlink(missing_ok=True)
    began = time.monotonic()
    pid = cluster.spawn(1)
    eventually(
        lambda: node.log.exists() and b"now=serving" in node.log.read_bytes(),
        timeout_s=60,
        what="the node to start serving",
    )
    seconds = time.monotonic() - began
    time.sleep(_SETTLED_S)
    return Start(seconds, memory_mib(pid))


def cli_cpu_s(address: str) -> float:
    """Return the lowest CPU time of `statehousectl version` in ten runs."""

    def run() -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        command = [sys.executable, "-m", "statehouse.cli", "--url", address, "version"]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=60)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    return min(run() for _ in range(10))
