"""Imports modules once, and then forks a Python program for each request of launcher.py.

usage: python -P preloader.py LISTENER_DESCRIPTOR MODULE,... CACHE_DIRECTORY ROOM

Each fork has an intermediate parent. That exits, so that the test adopts the fork, or else reports
the fork's exit code to the launcher. The preloader exits when its standard input is closed.
"""

import gc
import marshal
import os
import select
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from importlib import import_module

_READ_AT_START = (b"PYTHON", b"LD_", b"LC_", b"LANG", b"GRPC_", b"TZ", b"GIT_SHA", b"SSL_")
"""The prefixes of variables that an interpreter or an import reads."""
_REQUEST_BYTES_MAX = 1 << 18


def _import_all(modules):
    import ctypes  # noqa: F401  # for the forks
    import pkgutil
    import runpy  # noqa: F401  # as above

    gc.disable()
    for name in modules:
        module = import_module(name.removesuffix(".*"))
        if name.endswith(".*"):
            for submodule in pkgutil.iter_modules(module.__path__):
                import_module(f"{module.__name__}.{submodule.name}")
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread"
    # Otherwise a fork's first collection would copy every page.
    gc.freeze()
    gc.enable()


def _share_compiled_templates(directory):
    """Otherwise each console would compile those of its pages again."""
    if console := sys.modules.get("statehouse.console.request_context"):
        from jinja2 import FileSystemBytecodeCache

        console.TEMPLATES.bytecode_cache = FileSystemBytecodeCache(directory)


def _inherited(pid, environment):
    """Return what a fork keeps from the preloader, and so must be the same for the launcher."""
    # Commands and nodes both set this themselves, and a command passes it on to its embedded node.
    environment = {b"GRPC_VERBOSITY": b"ERROR", **environment}
    with open(f"/proc/{pid}/limits") as limits, open(f"/proc/{pid}/status") as status:
        rights = [line for line in status if line.startswith(("Uid", "Gid", "CapEff", "Tracer"))]
        return (
            {name: text for name, text in environment.items() if name.startswith(_READ_AT_START)},
            [os.readlink(f"/proc/{pid}/ns/{kind}") for kind in ("mnt", "net", "pid", "user")],
            # A test may have raised the limit on descriptors, as every node does for itself.
            [line for line in limits if not _is_ample_descriptor_limit(line)],
            rights,
        )


def _is_ample_descriptor_limit(line):
    return line.startswith("Max open files") and int(line.split()[3]) >= 1024


def _command_line_area():
    with open("/proc/self/stat") as file:
        start, end = map(int, file.read().rpartition(")")[2].split()[45:47])
    return start, end - start


def _can_fork(request, own_settings):
    is_short = sum(len(os.fsencode(word)) + 1 for word in request["command"]) < len(sys.argv[-1])
    try:
        return is_short and _inherited(request["pid"], request["environment"]) == own_settings
    except OSError:  # The launcher was killed, or is in another PID namespace.
        return False


def _serve(listener, modules, cache_directory):
    """Return only in a fork, with its request and standard streams."""
    own_settings = _inherited("self", os.environb)
    while listener in select.select([listener, sys.stdin], [], [])[0]:
        if modules:
            _import_all(modules)
            _share_compiled_templates(cache_directory)
            modules = []
            signal.signal(signal.SIGCHLD, _reap)
        with listener.accept()[0] as connection:
            message, descriptors, *_ = socket.recv_fds(connection, _REQUEST_BYTES_MAX, 4)
            request = message and marshal.loads(message)
            if request and _can_fork(request, own_settings) and not os.fork():
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                _fork_again(connection, request, descriptors)
                return request, descriptors[:3]
        for descriptor in descriptors:
            os.close(descriptor)
    os._exit(0)


def _reap(*_):
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _fork_again(connection, request, descriptors):
    """Return only in the fork, once it has taken the launcher's place and has its final parent."""
    launcher, parent = request["pid"], os.getpid()
    os.chdir(f"/proc/{launcher}/cwd")
    leads_session, leads_group = os.getsid(launcher) == launcher, os.getpgid(launcher) == launcher
    adoption = socket.socket(fileno=descriptors[3]) if descriptors[3:] else None
    _set_signals(request["ignored_signals"])
    if pid := os.fork():
        try:
            for descriptor in descriptors[:3]:
                os.close(descriptor)
            connection.send(b"%d" % pid)
            if adoption:
                adoption.send(b"%d" % pid)
                adoption.recv(1)  # The test is ready to adopt.
            else:
                _report_exit(connection, pid)
        finally:
            os._exit(0)
    # A signal for a stand-in's group reaches the fork through the stand-in.
    if leads_session or not adoption:
        os.setsid()
    elif leads_group:
        os.setpgid(0, 0)
    _set_command_line(request["command"])
    if adoption:
        while os.getppid() == parent:
            time.sleep(0.0002)
        adoption.close()


def _report_exit(connection, pid):
    def kill_with_launcher():
        with suppress(ConnectionError):
            connection.recv(1)
        with killing:
            os.kill(pid, signal.SIGKILL)

    killing = threading.Lock()
    threading.Thread(target=kill_with_launcher, daemon=True).start()
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    killing.acquire()  # For good: once the fork is reaped, its pid may be another process's.
    connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


def _set_signals(ignored):
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in ignored else default)


def _set_command_line(command):
    import ctypes

    address, size = _command_line_area()
    ctypes.memmove(address, b"\0".join(map(os.fsencode, command)).ljust(size, b"\0"), size)


def _set_streams(descriptors):
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(descriptors[number], number)
        os.close(descriptors[number])
        # The old stream remembers whether its file was seekable, or a terminal.
        old = getattr(sys, name)
        is_by_line = name == "stderr" or (name == "stdout" and old.write_through)
        mode, buffering = "w" if number else "r", 1 if is_by_line else -1
        new = open(number, mode, buffering, old.encoding, old.errors, closefd=False)  # noqa: SIM115
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _run(request, descriptors):
    import runpy

    _set_streams(descriptors)
    os.umask(request["umask"])
    os.environb.clear()
    os.environb.update(request["environment"])
    sys.orig_argv = request["command"]
    has_safe_path = sys.orig_argv[1] == "-P"
    option, program, *arguments = sys.orig_argv[1 + has_safe_path :]
    sys.argv = [option, *arguments]
    if not has_safe_path:
        sys.path.insert(0, os.getcwd())
    if option == "-c":
        exec(compile(program, "<string>", "exec"), {"__name__": "__main__"})
        return
    if not hasattr(sys.modules.get(program), "__path__"):
        sys.modules.pop(program, None)  # Otherwise runpy warns.
    runpy.run_module(program, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    # Ctrl-C is for pytest, which then stops this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _run(*_serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2].split(","), sys.argv[3]))
