"""Reports readiness to the client that started this node, and then logs to a file."""

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from statehouse_cluster.disk.identity import CORRUPT_IDENTITY_ADVICE
from statehouse_cluster.disk.record import LOST_JOURNAL_ADVICE
from statehouse_cluster.restart_check import FilesLostError
from statehouse_proto import local_socket

from statehouse_server import logs
from statehouse_server.storage.table_rows import REPLACE_MEMBER

_LOG_BYTES_MAX: Final = 1024 * 1024
_EXIT_FAULT: Final = 70

_log = logs.Log("embedded")


class EmbeddedOpenError(Exception):
    """The directory cannot be used in embedded mode. The message says why and what to do."""


class Reporter:
    """Reports startup to the client, whose socket is initially stdout and stderr."""

    def __init__(self) -> None:
        self._client: int | None = os.dup(1)
        self._directory: Path | None = None

    def log_to(self, directory: Path) -> None:
        """Redirect all further output to the directory's log file. Raises OSError."""
        path = directory / local_socket.LOG_FILE
        path.parent.mkdir(0o700, exist_ok=True)
        if path.exists() and path.stat().st_size > _LOG_BYTES_MAX:
            path.replace(f"{path}.1")
        with path.open("ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        logs.configure("warning", "text")
        self._directory = directory

    def ready(self) -> None:
        self._send(local_socket.READY)
        client, self._client = self._client, None
        if client is not None:
            os.close(client)

    def waiting(self, reason: str) -> None:
        """Say why starting takes long, in case the client's timeout ends first."""
        self._send(local_socket.WAITING + reason.encode())

    def fail(self, error: BaseException) -> NoReturn:
        """Exit immediately, so that data that cannot be trusted is never served."""
        try:
            reason = _describe(error)
            if isinstance(error, FilesLostError):
                self._reopen_log()
                _log.error(f"Files are gone; the node is stopping: {reason}")
            elif not isinstance(error, EmbeddedOpenError):
                # A traceback would repeat the advice that `_describe` has replaced.
                cause = error if reason == str(error) else None
                _log.error(f"Fatal error; the node is stopping: {reason}", cause=cause)
            self._send(local_socket.FAILED + logs.printable(reason).encode())
        finally:
            os._exit(_EXIT_FAULT)

    def _reopen_log(self) -> None:
        """Whatever deleted the data's `*.log` files has probably deleted this one too."""
        if self._directory and (self._directory / local_socket.SUBDIRECTORY).is_dir():
            with suppress(OSError):
                self.log_to(self._directory)

    def _send(self, line: bytes) -> None:
        if self._client is not None:
            # The client may have exited.
            with suppress(OSError):
                os.write(self._client, line + b"\n")


_WRITE_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS)

_RESTORE_ADVICE: Final = (
    "keep this directory as it is, and restore a backup into a new one: "
    "`statehoused restore FILE --data NEW`"
)
_RECOVER_ADVICE: Final = (
    "Copy the rest of the data into a new directory, which may lack the latest commits: "
    "`statehoused recover --from DIR --without-log --new-cluster --data NEW`"
)
_ADVICE_WITHOUT_PEERS: Final = {
    REPLACE_MEMBER: _RESTORE_ADVICE,
    CORRUPT_IDENTITY_ADVICE: _RESTORE_ADVICE,
    LOST_JOURNAL_ADVICE: _RECOVER_ADVICE,
}
"""A server's advice on corruption is to replace the member, but here there are no others."""


def _describe(error: BaseException) -> str:
    text = str(error) or type(error).__name__
    # RocksDB reports OS errors only as text, and the advice in them is for clusters.
    for reason in map(os.strerror, _WRITE_ERRORS):
        if reason in text and not isinstance(error, FilesLostError):
            return f"cannot write to its disk ({reason}); no data was lost: fix that and try again"
    for cluster_advice, embedded_advice in _ADVICE_WITHOUT_PEERS.items():
        text = text.replace(cluster_advice, embedded_advice)
    return text
