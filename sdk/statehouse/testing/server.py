"""A single temporary node for tests."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
import time
from datetime import timedelta
from importlib import import_module
from typing import IO, TYPE_CHECKING, Final, Self

from statehouse._shared.extras import require_server
from statehouse.testing.processes import DAEMON, HOST, ClusterError, start_detached

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse


START_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.005
LOG_BYTES_SHOWN: Final = 1000


class Server:
    """A single empty node on a free loopback port.

    As a context manager, it starts the node, then stops it and deletes its data. The node also
    exits when this process does, even if this process is killed.

    Example:
        ```python
        with Server() as server, server.client() as client:
            client.put("scout", "goal", "water")
        ```
    """

    url: str
    """The node's `host:port`, for `Statehouse` or `STATEHOUSE_URL`. Set by `start`."""

    def start(self) -> None:
        """Start the node and wait until it is serving.

        Raises:
            ClusterError: The node exited or did not start within 60 seconds. The message includes
                the end of its log.
            ModuleNotFoundError: The `statehouse-server` package is not installed.
        """
        require_server()
        # An unnamed file needs no cleanup.
        with tempfile.TemporaryFile() as log:
            options = ["--use-memory", "--listen", f"{HOST}:0", "--parent-pid", str(os.getpid())]
            self._process = start_detached([*DAEMON, *options], log)
            try:
                # Overlap the client's slow import with the node's startup.
                import_module("statehouse._client.blocking.client")
                self.url = self._address(log)
            except BaseException:
                self.stop()
                raise

    def stop(self) -> None:
        """Stop the node and delete its data. Does nothing if it has already exited."""
        self._process.terminate()
        try:
            self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def client(
        self, *, namespace: str | None = None, timeout: float | timedelta | None = None
    ) -> Statehouse:
        """Create a client for this node.

        Args:
            namespace: The client's default namespace.
            timeout: Timeout for each request in seconds or as a timedelta, including retries.

        Returns:
            A new client, which the caller must close.
        """
        from statehouse._client.blocking.client import Statehouse

        return Statehouse(self.url, namespace, timeout, credentials="")

    def _address(self, log: IO[bytes]) -> str:
        """Wait until the log shows that the node is the leader, and return its address."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while True:
            exited = self._process.poll() is not None
            text = os.pread(log.fileno(), 1 << 20, 0).decode(errors="replace")
            started = re.search(r"^.* Node started .*listen=(\S+)", text, re.MULTILINE)
            if started and "Leader changed leader=" in text:
                return started[1]
            if exited or time.monotonic() > deadline_s:
                state = "exited" if exited else f"is not serving after {START_TIMEOUT_S:g} s"
                raise ClusterError(f"the node {state}; log:\n{text[-LOG_BYTES_SHOWN:].strip()}")
            time.sleep(POLL_INTERVAL_S)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
