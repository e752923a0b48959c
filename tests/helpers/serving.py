"""Runs a single node for the length of a `with` block."""

import signal
from contextlib import contextmanager

from statehouse import Statehouse
from tests.helpers.waiting import TIMEOUT_S, eventually


@contextmanager
def serving(node):
    """Yield a client of a server without authentication."""
    node.start([])
    try:
        eventually(lambda: node.report().serving)
        with Statehouse(node.client_address) as client:
            yield client
    finally:
        node.signal(signal.SIGKILL)
        assert node.wait_for_exit(TIMEOUT_S)
