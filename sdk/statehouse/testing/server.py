"""Runs one node for the tests of a program, on a port of the kernel's choice."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
import time
from importlib import import_module
from typing import TYPE_CHECKING, Final, Self

from statehouse._extras import require_server
from statehouse.testing.processes import DAEMON, HOST, ClusterError, clean_environment

if TYPE_CHECKING:
    from typing import IO

    from statehouse._sync.client import Statehouse

START_TIMEOUT_S: Final = 60.0
STOP_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.005
LOG_BYTES_SHOWN: Final = 1000


class Server:
    """One node for tests. ``with`` starts it with no data, and stops and forgets it.

    It ends with this process, even if that is killed.
    """

    url: str
    """Its address, as `Statehouse` and STATEHOUSE_URL take it; known once it has started."""

    def start(self) -> None:
        """Returns when the node serves. Raises ClusterError, with the end of its log, if not."""
        require_server()
        # A file without a name: nobody has to remove it.
        with tempfile.TemporaryFile() as log:
            self._process = subprocess.Popen(
                [*DAEMON, "--use-memory", "--listen", f"{HOST}:0", "--end-with", str(os.getpid())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=clean_environment(),
                # A Ctrl-C is for the tests, which may still need the node to end well.
                start_new_session=True,
            )
            try:
                # Load the client while the node starts: it is needed next.
                import_module("statehouse._sync.client")
                self.url = self._address(log)
            except BaseException:
                self.stop()
                raise

    def stop(self) -> None:
        """Ends the node and removes its data; does nothing if it has ended."""
        self._process.terminate()
        try:
            self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def client(self, *, namespace: str | None = None, timeout: float | None = None) -> Statehouse:
        """A new client of this node, to be closed as any other."""
        from statehouse._sync.client import Statehouse

        return Statehouse(self.url, namespace, timeout, credentials="")

    def _address(self, log: IO[bytes]) -> str:
        """Where the node listens, once its log says that it leads."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while True:
            has_ended = self._process.poll() is not None
            text = os.pread(log.fileno(), 1 << 20, 0).decode(errors="replace")
            listens = re.search(r"^.* Node started .*listen=(\S+)", text, re.MULTILINE)
            if listens and "Leader changed leader=" in text:
                return listens[1]
            if has_ended or time.monotonic() > deadline_s:
                what = "ended" if has_ended else f"does not serve after {START_TIMEOUT_S:g} s"
                raise ClusterError(f"the node {what}; it says:\n{text[-LOG_BYTES_SHOWN:].strip()}")
            time.sleep(POLL_INTERVAL_S)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
