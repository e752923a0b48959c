"""Measures a node's startup time and idle memory."""

import time
from typing import NamedTuple

from statehouse.testing import LocalCluster

from scripts.growth.processes import memory_mib
from tests.helpers.waiting import eventually

_SETTLE_S = 1.0


class Start(NamedTuple):
    """Seconds from process start until the node serves, and its idle RSS in MiB."""

    seconds: float
    memory_mib: float


def start(cluster: LocalCluster) -> Start:
    """Start the cluster's first node and leave it running."""
    node = cluster.node(1)
    node.log.unlink(missing_ok=True)
    started_s = time.monotonic()
    pid = cluster.spawn(1)
    eventually(
        lambda: node.log.exists() and b"now=serving" in node.log.read_bytes(),
        timeout_s=60,
        description="the node to start serving",
    )
    seconds = time.monotonic() - started_s
    time.sleep(_SETTLE_S)
    return Start(seconds, memory_mib(pid))
