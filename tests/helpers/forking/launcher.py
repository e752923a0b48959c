"""Stands in for `python ARGUMENT...`: asks a preloader for a fork, or else executes Python.

usage: python -IS launcher.py DIRECTORY ADOPTION_DESCRIPTOR ARGUMENT...

With a descriptor, the launcher's parent adopts the fork, and the launcher exits at once. With an
empty string, the launcher passes on signals, and exits as the fork does.
"""

# The public modules would double the time that this program takes.
import _signal
import _socket
import marshal
import posix
import sys

_MARK = "# Forked like "
_SIGNALS = (_signal.SIGHUP, _signal.SIGINT, _signal.SIGQUIT, _signal.SIGTERM)


def _module_of(arguments):
    match arguments[arguments[:1] == ["-P"] :]:
        case ["-m", module, *_]:
            return module
        case ["-c", code, *_] if code.startswith(_MARK):
            return code.removeprefix(_MARK).partition("\n")[0]
    return None


def _request(arguments):
    umask = posix.umask(0)
    posix.umask(umask)
    return {
        "command": [sys.executable, *arguments],
        "environment": posix.environ,
        "pid": posix.getpid(),
        "umask": umask,
        "ignored_signals": [n for n in _SIGNALS if _signal.getsignal(n) == _signal.SIG_IGN],
    }


def _fork(directory, module, request, descriptors):
    """Return the connection to the fork's parent and the fork's PID, which is 0 for a refusal."""
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    rights = b"".join(number.to_bytes(4, sys.byteorder) for number in descriptors)
    try:
        connection.connect(f"/proc/self/fd/{posix.open(directory, posix.O_PATH)}/{module}")
        connection.sendmsg(
            [marshal.dumps(request)], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)]
        )
        return connection, int(connection.recv(32) or 0)
    except OSError:
        return connection, 0


def _stand_in(connection, pid, ignored_signals):
    for number in set(_SIGNALS) - set(ignored_signals):
        _signal.signal(number, lambda number, _: posix.kill(pid, number))
    # The other end of a pipe must notice when the fork closes it.
    posix.closerange(0, 3)
    code = int(connection.recv(32))
    if code < 0:
        if -code != _signal.SIGKILL:
            _signal.signal(-code, _signal.SIG_DFL)
        posix.kill(posix.getpid(), -code)
    posix._exit(code)


def _main(directory, adoption_descriptor, *arguments):
    arguments = list(arguments)
    adoption = [int(adoption_descriptor)] if adoption_descriptor else []
    for descriptor in adoption:
        posix.set_inheritable(descriptor, False)
    module = _module_of(arguments)
    # The listing has a descriptor of its own.
    has_usual_descriptors = len(posix.listdir("/proc/self/fd")) == 4 + len(adoption)
    if module and has_usual_descriptors:
        request = _request(arguments)
        connection, pid = _fork(directory, module, request, [0, 1, 2, *adoption])
        if pid and adoption:
            posix._exit(0)
        if pid:
            _stand_in(connection, pid, request["ignored_signals"])
    posix.execv(sys.executable, [sys.executable, *arguments])


_main(*sys.argv[1:])
