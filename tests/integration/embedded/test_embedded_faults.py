"""Embedded mode loses and duplicates nothing when processes are killed or disks fail."""

import os
import resource
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
from statehouse.errors import DataDirectoryError

from statehouse import OutcomeUnknownError, Statehouse
from tests.helpers.embedded import is_open, node_pid, output_of, program, run
from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

COUNT_UNTIL_EOF = """
    import asyncio, select
    if {is_async}:
        aio = AsyncStatehouse(sys.argv[1])
        runner = asyncio.Runner()
        increment = lambda *key: runner.run(aio.increment(*key))
    else:
        increment = client.increment
    count = 0
    while not select.select([sys.stdin], [], [], 0.005)[0]:
        count += 1
        assert increment("agent", "{key}") == count
    print(count)
    """


def test_killed_node_is_replaced_and_commits_apply_once(directory, tmp_path):
    keys = {"threads": False, "asyncio": True}
    with ExitStack() as stack:
        client = stack.enter_context(Statehouse(directory))
        writers = {
            key: stack.enter_context(
                program(directory, COUNT_UNTIL_EOF.format(key=key, is_async=is_async))
            )
            for key, is_async in keys.items()
        }
        for _ in range(3):
            for key in keys:
                goal = client.get("agent", key, 0) + 5
                eventually(lambda key=key, goal=goal: client.get("agent", key, 0) >= goal)
            os.kill(node_pid(directory), signal.SIGKILL)
        for key, writer in writers.items():
            assert int(output_of(writer)) == client.get("agent", key)
        *_, report = client.integrity.verify()
        assert (report.finished, report.fault) == (True, "")
        socket_directory = os.path.dirname((directory / "local/address").read_text())
        os.kill(node_pid(directory), signal.SIGKILL)
        eventually(lambda: not is_open(directory))
        shutil.copytree(directory, tmp_path / "copy")
        assert client.health() == "ok"
        assert not os.path.exists(socket_directory)


def test_terminal_signals_of_the_first_process_do_not_reach_the_node(directory):
    code = """
        import signal
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        client.put("agent", "key", 1)
        events = client.replay("agent", follow=True)
        next(events)
        print(flush=True)
        input()
        """
    with program(directory, code) as first, Statehouse(directory) as second:
        first.stdout.readline()
        pid = node_pid(directory)
        os.killpg(first.pid, signal.SIGSTOP)
        # Far more than the suspended process's watch can buffer.
        for _ in range(8):
            second.put("agent", "key", os.urandom(500_000))
        os.killpg(first.pid, signal.SIGCONT)
        os.killpg(first.pid, signal.SIGINT)
        assert first.wait() == -signal.SIGINT
        assert second.put("agent", "key", 2) == 10
        assert node_pid(directory) == pid


def test_keyboard_interrupts_during_calls(directory):
    code = """
        import random, signal
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        sys.unraisablehook = lambda _: signal.setitimer(signal.ITIMER_REAL, 0.001)
        delays = random.Random(1)
        for attempt in range(50):
            acknowledged = client.increment("agent", str(attempt))
            try:
                signal.setitimer(signal.ITIMER_REAL, delays.uniform(0.001, 0.01))
                while True:
                    acknowledged = client.increment("agent", str(attempt))
                    assert client.get("agent", str(attempt)) == acknowledged
            except KeyboardInterrupt:
                pass
            assert client.get("agent", str(attempt)) - acknowledged in (0, 1)
        print(client.cluster.status().term)
        client.close()
        """
    with Statehouse(directory) as other:
        other.health()
        assert run(directory, code, "env", "PYTHONWARNINGS=ignore") == "1"


def test_commits_while_the_interpreter_exits(directory):
    code = """
        import atexit, threading
        def write():
            while True:
                client.put("agent", "key", 1)
        threading.Thread(target=write, daemon=True).start()
        atexit.register(lambda: print(client.increment("agent", "n")))
        """
    with program(directory, code) as process:
        assert output_of(process) == "1"
    eventually(lambda: not is_open(directory))


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs prlimit")
def test_commit_is_applied_once_after_the_disk_rejected_writes(directory, tmp_path, monkeypatch):
    # While this file exists, new nodes cannot write either.
    broken, python = tmp_path / "broken", tmp_path / "python"
    python.write_text(
        f'#!/bin/sh\n[ -e "{broken}" ] && ulimit -f 1\nexec "{sys.executable}" "$@"\n'
    )
    python.chmod(0o755)
    monkeypatch.setenv("STATEHOUSE_PYTHON", str(python))
    with Statehouse(directory) as client:
        for _ in range(50):
            client.increment("agent", "n")
        broken.touch()
        resource.prlimit(node_pid(directory), resource.RLIMIT_FSIZE, (1000, 1000))
        with pytest.raises(OutcomeUnknownError) as unknown:
            client.increment("agent", "n")
        assert isinstance(unknown.value.cause, DataDirectoryError)
        assert "cannot write to its disk (File too large)" in str(unknown.value)
        assert "backup" not in str(unknown.value)
        broken.unlink()
        unknown.value.transaction.commit()
        assert client.get("agent", "n") == 51


def test_full_and_read_only_disk(tmp_path):
    script = 'mount -t tmpfs -o size=96m tmpfs "$0" && exec "$@"'
    unshare_command = [
        "unshare",
        "--user",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        script,
        str(tmp_path),
    ]
    has_namespaces = shutil.which("unshare") and not subprocess.call([*unshare_command, "true"])
    skip_if("" if has_namespaces else "unprivileged mount namespaces are not available")
    code = """
        import subprocess
        from pathlib import Path
        from tests.helpers.embedded import contents
        from tests.helpers.small_disk import MIB, fill
        path = Path(sys.argv[1])
        def expect_open_error():
            before = contents(path.parent)
            try:
                Statehouse(path).get("agent", "key")
            except DataDirectoryError as error:
                assert contents(path.parent) == before
                print(error)
        expect_open_error()
        os.environ["STATEHOUSE_DISK_RESERVE_MIB"] = "64"
        with Statehouse(path) as opened:
            opened.put("agent", "key", 1)
        fill(path.parent / "filler", 45 * MIB)
        with Statehouse(path) as opened:
            try:
                opened.put("agent", "key", 2)
            except TransactionAbortedError as error:
                print(type(error.cause).__name__, opened.get("agent", "key"))
        fill(path.parent / "filler", 96 * MIB)
        expect_open_error()
        (path.parent / "filler").unlink()
        subprocess.run(["mount", "-o", "remount,bind,ro", path.parent], check=True)
        expect_open_error()
        """
    new, low, full, read_only = run(tmp_path / "agent-data", code, *unshare_command).splitlines()
    assert "96 MiB are free, and 128 MiB are needed" in new
    assert low == "StorageFullError 1"
    assert "its disk is full: 0 MiB are free" in full
    assert "is read-only" in read_only


def test_corruption_errors_give_commands_that_work_without_a_cluster(directory, tmp_path):
    with Statehouse(directory) as client:
        client.put("agent", "key", 1)
    ctl = [sys.executable, "-m", "statehouse.cli", "--url", directory]
    subprocess.run([*ctl, "backup", tmp_path / "FILE"], check=True)
    for pattern in ("journal/*.log", "state/current.json", "identity.json"):
        corrupt = shutil.copytree(directory, tmp_path / "DIR")
        for path in corrupt.glob(pattern):
            path.write_bytes(b"?" + path.read_bytes()[1:])
        with pytest.raises(DataDirectoryError) as raised:
            Statehouse(corrupt).get("agent", "key")
        message = str(raised.value)
        assert "member" not in message + (corrupt / "local/node.log").read_text()

        _, *arguments = message.split("`")[1].split()
        if arguments[0] == "restore":
            arguments.append("--no-erasures")  # The suggested command omits this option.
        command = [sys.executable, "-m", "statehouse_server.daemon", *arguments]
        subprocess.run(command, cwd=tmp_path, check=True)
        with Statehouse(tmp_path / "NEW") as client:
            assert client.get("agent", "key") == 1
        shutil.rmtree(corrupt)
        shutil.rmtree(tmp_path / "NEW")
