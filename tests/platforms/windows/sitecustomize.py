"""Simulates Windows on POSIX, in every Python process that has this directory on its PYTHONPATH.

Hides what Windows lacks, refuses to rename or delete open files, and gives pipes a legacy encoding.
"""

import contextlib
import errno
import fcntl
import getpass  # noqa: F401  # Imported first: getpass and subprocess detect Windows by msvcrt.
import os
import select
import signal
import socket
import subprocess  # noqa: F401
import sys
from functools import partial
from types import SimpleNamespace

POSIX_ONLY = {
    os: "fdatasync fork fstatvfs geteuid getuid killpg O_CLOEXEC O_DIRECTORY O_NOFOLLOW pread"
    " pwrite register_at_fork setsid statvfs uname",
    select: "poll",
    signal: "SIGALRM SIGHUP SIGKILL SIGPIPE SIGSTOP",
    socket: "AF_UNIX",
}

socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)
for module, names in POSIX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(dict.fromkeys(("fcntl", "grp", "pty", "pwd", "resource", "termios")))


def locking(descriptor, _mode, _size_bytes):
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise PermissionError(errno.EACCES, "Permission denied") from None


sys.modules["msvcrt"] = SimpleNamespace(LK_NBLCK=2, locking=locking)
sys.stdout.reconfigure(encoding="cp1252", errors="strict")


def is_open(path):
    for descriptor in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(int(descriptor)), os.stat(path)):
                return True
    return False


def audit(event, arguments):
    if event in ("os.rename", "os.remove") and is_open(arguments[0]):
        raise PermissionError(errno.EACCES, "The file is being used by another process")


sys.addaudithook(audit)
