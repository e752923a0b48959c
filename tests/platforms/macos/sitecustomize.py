"""Simulates macOS on Linux, in every Python process that has this directory on its PYTHONPATH.

Only Python code is affected: RocksDB and gRPC still run their Linux code.
"""

import errno
import fcntl
import os
import select
import socket
import sys

UNIX_PATH_BYTES_MAX = 103
LINUX_ONLY = {
    os: "eventfd fdatasync getxattr memfd_create O_DIRECT O_PATH O_TMPFILE pidfd_open pipe2"
    " posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity waitid",
    select: "epoll",
    socket: "SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
}

TCP_INFO, TCP_USER_TIMEOUT = socket.TCP_INFO, socket.TCP_USER_TIMEOUT
TCP_RXT_CONNDROPTIME = 0x80
socket.TCP_KEEPALIVE, socket.TCP_CONNECTION_INFO = socket.TCP_KEEPIDLE, 0x106
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.pop("selectors", None)  # It chose epoll when `socket` imported it.

real_getsockopt, real_setsockopt = socket.socket.getsockopt, socket.socket.setsockopt


def getsockopt(connection, level, option, *size):
    if (level, option) != (socket.IPPROTO_TCP, socket.TCP_CONNECTION_INFO):
        return real_getsockopt(connection, level, option, *size)
    info = real_getsockopt(connection, level, TCP_INFO, 136)
    sent, received = info[120:128], info[128:136]
    return bytes(64) + sent + bytes(16) + received


def setsockopt(connection, level, option, *value):
    if (level, option) == (socket.IPPROTO_TCP, TCP_RXT_CONNDROPTIME):
        option, value = TCP_USER_TIMEOUT, (value[0] * 1000,)
    real_setsockopt(connection, level, option, *value)


socket.socket.getsockopt, socket.socket.setsockopt = getsockopt, setsockopt

real_fcntl, real_fsync = fcntl.fcntl, os.fsync


def control(descriptor, command, *arguments):
    if command == fcntl.F_FULLFSYNC:
        return real_fsync(descriptor)
    return real_fcntl(descriptor, command, *arguments)


def fsync(descriptor):
    if sys._getframe(1).f_globals["__name__"].startswith("statehouse"):
        raise AssertionError("on macOS, fsync does not survive a power failure")
    return real_fsync(descriptor)


fcntl.F_FULLFSYNC, fcntl.fcntl, os.fsync = 51, control, fsync


def is_called_by_psutil():
    """psutil has its own code for macOS, which cannot run here."""
    frame = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith("psutil"):
        frame = frame.f_back
    return frame is not None


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        if str(arguments[0]).startswith("/proc") and not is_called_by_psutil():
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])
    elif event in ("socket.bind", "socket.connect"):
        address = arguments[1]
        if isinstance(address, tuple):
            if address[0].startswith("127.") and address[0] != "127.0.0.1":
                raise OSError(errno.EADDRNOTAVAIL, "Can't assign requested address")
        elif len(path := os.fsencode(address)) > UNIX_PATH_BYTES_MAX:
            raise OSError("AF_UNIX path too long")
        elif path.startswith((b"\0", b"/proc")):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")


sys.addaudithook(audit)
