"""Forks the tests' nodes and commands from processes that have already imported their modules.

Importing is most of what such a process costs. `start` and `run` take the arguments of
`subprocess.Popen` and `subprocess.run`, and `commands` gives programs for a shell. Each first runs
launcher.py, which hands its arguments, streams and environment to preloader.py.

A new interpreter is executed instead if the module is not in `PRELOADS`, if the fork would differ
from it (another PYTHONPATH, user or resource limit), in a test marked `cold_start`, and on systems
other than Linux.
"""

import ctypes
import os
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.helpers.platforms import IS_LINUX

PRELOADS = {
    ("statehouse_server", "statehouse_server.daemon", "statehouse_server.embedded"): (
        "statehouse_server.daemon",
        "statehouse_server.embedded.node",
        "statehouse_server.embedded.startup",
    ),
    ("statehouse.cli",): (
        "statehouse.cli.main",
        "statehouse.cli.commands.*",
        "statehouse._client.blocking.client",
        "statehouse.console.startup",
        "statehouse.gateway.api",
        "statehouse.gateway.server",
        "rich.table",
    ),
    ("statehouse.integrations.importers",): ("statehouse.integrations.importers.cli",),
}
"""For each preloader, the modules that may follow `python -m`, and those that it imports."""

_IMPORTERS = "statehouse.integrations.importers"
_HERE = Path(__file__).resolve().parent
_PR_SET_CHILD_SUBREAPER = 36
_COMMAND_LINE_BYTES = 8192

is_enabled = False
"""The plugin sets this for each test."""
_directory = Path()
"""Has a socket for each module that can be forked, the `commands`, and compiled templates."""
_owner_pid = 0
_adoption_lock = threading.Lock()


def script(module: str, code: str) -> str:
    """Mark code for `python -c`, so that it is forked like `python -m module`.

    The module's imports have then run before the code. So it cannot replace a constant that another
    module imports by name.
    """
    return f"# Forked like {module}\n{code}"


def start(command, **options) -> subprocess.Popen:
    """Like `subprocess.Popen`. The process is a child of this one, and has its own command line."""
    # Only the preloaders' parent can adopt their forks.
    can_adopt = is_enabled and os.getpid() == _owner_pid
    if not can_adopt or os.fspath(command[0]) != sys.executable or "pass_fds" in options:
        return subprocess.Popen(command, **options)
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            launch = [*_launcher(str(theirs.fileno())), *command[1:]]
            process = subprocess.Popen(launch, pass_fds=[theirs.fileno()], **options)
        process.args = command
        # There is no reply if the launcher has executed the command.
        if fork_pid := ours.recv(32):
            with _adopting_orphans():
                ours.send(b".")
                ours.recv(1)
            os.waitpid(process.pid, 0)
            process.pid = int(fork_pid)
    return process


def run(command, *, input=None, capture_output=False, check=False, **options):
    """Like `subprocess.run`."""
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with start(command, **options) as process:
        try:
            outputs = process.communicate(input)
        finally:
            process.kill()
    result = subprocess.CompletedProcess(command, process.returncode, *outputs)
    if check:
        result.check_returncode()
    return result


def check_output(command, **options):
    """Like `subprocess.check_output`."""
    return run(command, stdout=subprocess.PIPE, check=True, **options).stdout


def commands() -> Path:
    """Return a directory for the PATH, with this environment's `python` and our commands.

    Each stays as the stand-in of its fork: it passes on signals, and exits as the fork does.
    """
    return _directory / ("forked" if is_enabled else "executed")


def shell_variables() -> dict[str, str]:
    """Return the variables with which a shell finds `commands`, and embedded nodes are forked."""
    path = {"PATH": f"{commands()}{os.pathsep}{os.environ['PATH']}"}
    return path | embedded_variables()


def embedded_variables() -> dict[str, str]:
    """Return the variables with which a client forks the node of a data directory."""
    return {"STATEHOUSE_PYTHON": str(commands() / "python")} if is_enabled else {}


@contextmanager
def preloaders() -> Iterator[None]:
    """Run the preloaders. Each imports its modules when it is first needed."""
    global _directory, _owner_pid
    with ExitStack() as stack:
        _directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="forks-")))
        _owner_pid = os.getpid()
        _write_commands(_directory / "executed", [sys.executable])
        if IS_LINUX:
            _write_commands(_directory / "forked", _launcher(""))
            for programs, modules in PRELOADS.items():
                stack.enter_context(_start_preloader(programs, modules))
        yield


def _launcher(adoption_descriptor: str) -> list[str]:
    launcher = str(_HERE / "launcher.py")
    return [sys.executable, "-IS", launcher, str(_directory), adoption_descriptor]


@contextmanager
def _start_preloader(programs: tuple[str, ...], modules: tuple[str, ...]) -> Iterator[None]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        # Bound through a descriptor, because the path of a socket must be short.
        directory = os.open(_directory, os.O_PATH)
        listener.bind(f"/proc/self/fd/{directory}/{programs[0]}")
        os.close(directory)
        listener.listen()
        for program in programs[1:]:
            (_directory / program).symlink_to(programs[0])
        # A fork writes its own command line over this one.
        room = " " * _COMMAND_LINE_BYTES
        command = [sys.executable, "-P", _HERE / "preloader.py", str(listener.fileno())]
        process = subprocess.Popen(
            [*command, ",".join(modules), _directory, room],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            cwd="/",
        )
    with process:
        try:
            yield
        finally:
            process.terminate()


def _write_commands(directory: Path, python: list[str]) -> None:
    export = script(_IMPORTERS, f"from {_IMPORTERS}.__main__ import export; export()")
    directory.mkdir()
    for name, command in {
        "python": python,
        "statehousectl": [*python, "-P", "-m", "statehouse.cli"],
        "statehouse-import": [*python, "-P", "-m", _IMPORTERS],
        "statehouse-export": [*python, "-P", "-c", export],
        # A node must be gone once the process that the shell has killed is.
        "statehoused": [sys.executable, "-P", "-m", "statehouse_server"],
    }.items():
        (directory / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (directory / name).chmod(0o755)


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Only for a moment, because nothing here would reap other orphans."""
    prctl = ctypes.CDLL(None).prctl
    with _adoption_lock:
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            yield
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
