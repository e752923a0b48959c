"""Starts the node of a data directory in a separate process."""

import os
import socket
import subprocess
import sys
import sysconfig
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from statehouse_platform.process import has_child_in_group
from statehouse_proto import frames, local_socket

from statehouse._shared import version
from statehouse._shared.extras import require_server
from statehouse.errors import DataDirectoryError

_NODE_MODULE: Final = "statehouse_server.embedded"


def start_node(directory: Path, python: str | None, timeout_s: float) -> None:
    """Return once this node, or one that another process started first, accepts connections.

    Raises:
        DataDirectoryError: The node cannot open the directory.
        TimeoutError: It is still starting.
    """
    try:
        if not python:
            require_server()
    except ImportError as error:
        reason = f"{error} (needs Python 3.11 to 3.14), or set STATEHOUSE_PYTHON to one with it"
        raise cannot_open(directory, reason) from None
    command = [python or _interpreter(directory), "-P", "-m", _NODE_MODULE, str(directory)]
    command += [version.__version__, str(timeout_s)]
    deadline_s = time.monotonic() + timeout_s
    reason = _run(directory, command, None, deadline_s)
    # Only as a second attempt, because a file of the program could hide a module of the node.
    if "No module named" in reason and not python:
        reason = _run(directory, command, _environment_with_sys_path(), deadline_s)
    if reason:
        raise cannot_open(directory, reason)


def _environment_with_sys_path() -> dict[str, str]:
    """Let the node import what this program can, such as packages in a `vendor` directory."""
    paths = [os.path.abspath(path) for path in sys.path if isinstance(path, str)]
    # The program may have imported a standard module before it put a namesake on its path.
    python_path = os.pathsep.join([sysconfig.get_path("stdlib"), *paths])
    return {**os.environ, "PYTHONPATH": python_path}  # noqa: TID251


def _run(
    directory: Path, command: list[str], environment: dict[str, str] | None, deadline_s: float
) -> str:
    """Start a node. Return why it failed, or "" once it is ready."""
    output, node_output = socket.socketpair()
    with output:
        with node_output:
            try:
                # In its own session, the node is unaffected by Ctrl-C and Ctrl-Z in the terminal.
                process = subprocess.Popen(
                    command,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=node_output.fileno(),
                    stderr=node_output.fileno(),
                    start_new_session=True,
                )
            except OSError as error:
                raise cannot_open(directory, f"cannot run {command[0]}: {error}") from None
        try:
            return _read_failure(output, deadline_s)
        finally:
            # The node has forked and detached, so this process has no child to supervise.
            process.kill()
            process.wait()
            _reap_when_done(process.pid)


def _reap_when_done(group: int) -> None:
    """Reap the node if it became this process's child anyway, as orphans do if this is PID 1."""

    def reap() -> None:
        with suppress(ChildProcessError):
            while True:
                os.waitpid(-group, 0)

    if has_child_in_group(group):
        with suppress(RuntimeError):  # The interpreter is exiting.
            threading.Thread(target=reap, name="statehouse-reaper", daemon=True).start()


def cannot_open(directory: Path, reason: str) -> DataDirectoryError:
    return DataDirectoryError(f"cannot open {directory}: {reason}")


def _interpreter(directory: Path) -> str:
    if not getattr(sys, "frozen", False):
        # In uWSGI and other programs that embed Python, sys.executable is that program.
        for path in (Path(sys.executable or ""), Path(sys.exec_prefix, "bin", "python3")):
            if path.name.lower().startswith("python") and path.exists():
                return str(path)
    raise cannot_open(
        directory,
        "this program has no Python interpreter to run the node with; set STATEHOUSE_PYTHON to one"
        " that has statehouse-server installed",
    )


def _read_failure(output: socket.socket, deadline_s: float) -> str:
    """Return why the node failed to start, or "" once it is ready."""
    received, wait_reason = b"", ""
    while True:
        output.settimeout(max(deadline_s - time.monotonic(), 0.001))
        try:
            data = output.recv(frames.READ_BYTES)
        except TimeoutError:
            if wait_reason:
                return wait_reason
            raise
        if not data:
            lines = received.decode(errors="replace").strip().splitlines()
            if not lines:
                # It was killed, which says nothing about the directory.
                raise ConnectionResetError("the node exited while it was starting")
            return f"its node failed to start: {lines[-1]}"
        received += data
        for line in received.split(b"\n")[:-1]:
            if line == local_socket.READY:
                return ""
            if line.startswith(local_socket.FAILED):
                return line.removeprefix(local_socket.FAILED).decode(errors="replace")
            if line.startswith(local_socket.WAITING):
                wait_reason = line.removeprefix(local_socket.WAITING).decode(errors="replace")
