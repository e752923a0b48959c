"""Embedded mode with real processes: sharing a directory, its lifetime, and open errors."""

import asyncio
import json
import os
import shutil
import stat
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from statehouse.errors import DataDirectoryError, HistoryReplacedError
from statehouse_proto import frames, local_socket

import statehouse
from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    Statehouse,
    StatehouseError,
    TransactionAbortedError,
)
from tests.helpers.daemon import DAEMON, running
from tests.helpers.embedded import (
    SharedDirectory,
    contents,
    is_open,
    node_pid,
    output_of,
    program,
    run,
)
from tests.helpers.markers import read_files
from tests.helpers.shell import Shell
from tests.helpers.waiting import eventually


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A directory whose node keeps running. Its path is too long for a socket, and has a comma."""
    path = tmp_path_factory.mktemp("embedded") / ("long, and with spaces " * 8) / "données"
    with Statehouse(path) as client:
        client.health()
        yield path


def socket_of(directory):
    return Path((directory / local_socket.ADDRESS_FILE).read_text())


class TestOpenDirectory:
    def test_clients_share_one_node(self, shared, agent_id):
        pid = node_pid(shared)
        with Statehouse(str(shared)) as writer, Statehouse(shared) as reader:
            writer.put(agent_id, "key", 1)
            assert reader.get(agent_id, "key") == 1
            assert reader.version()[0] == statehouse.__version__
        assert is_open(shared)
        assert node_pid(shared) == pid

    def test_only_the_owner_has_access(self, shared):
        assert stat.S_IMODE(socket_of(shared).parent.stat().st_mode) == 0o700
        assert stat.S_IMODE(shared.stat().st_mode) == 0o700
        assert not psutil.Process(node_pid(shared)).net_connections("inet")

    def test_socket_must_belong_to_this_user_or_to_the_directorys(self, shared, monkeypatch):
        stranger = os.geteuid() + 1
        # A mount shows another owner for all files, but the socket is this user's.
        monkeypatch.setattr(local_socket, "directory_owner", lambda _: stranger)
        connection, _ = local_socket.connect(Path(shared), 30)
        connection.close()
        monkeypatch.setattr(os, "geteuid", lambda: stranger)
        with pytest.raises(ConnectionRefusedError, match="belongs to another user"):
            local_socket.connect(Path(shared), 30)

    def test_client_has_no_child_process_or_thread(self, shared):
        code = """
            import psutil
            client.increment("host", "n")
            list(client.replay("host"))
            print(psutil.Process().num_threads(), psutil.Process().children())
            """
        assert run(shared, code) == "1 []"

    def test_dropped_clients_and_event_loops_release_their_sockets(self, shared):
        code = """
            import asyncio, gc
            from statehouse_platform.process import open_descriptors
            aio = AsyncStatehouse(sys.argv[1])
            async def drop_clients():
                for _ in range(10):
                    Statehouse(sys.argv[1]).get("agent", "key")
                    await AsyncStatehouse(sys.argv[1]).get("agent", "key")
                gc.collect()
                await aio.get("agent", "key")
                await aio.get("agent", "key")
                gc.collect()
                return len(open_descriptors())
            print(len({asyncio.run(drop_clients()) for _ in range(4)}))
            asyncio.run(aio.close())
            """
        assert run(shared, code, "env", "PYTHONWARNINGS=error") == "1"

    def test_threads_and_tasks_commit_concurrently(self, shared, agent_id):
        async def burst(client):
            await asyncio.gather(*[client.increment(agent_id, "n") for _ in range(100)])

        async def finish(client):
            assert await client.get(agent_id, "n") == 300
            await client.close()

        aio = AsyncStatehouse(shared)
        with Statehouse(shared) as client, ThreadPoolExecutor(8) as pool:
            loops = [pool.submit(asyncio.run, burst(aio)) for _ in range(2)]
            list(pool.map(lambda _: client.increment(agent_id, "n"), range(100)))
            for loop in loops:
                loop.result()
        asyncio.run(finish(aio))

    def test_unread_stream_does_not_block_other_calls(self, shared, agent_id):
        value = os.urandom(frames.WINDOW_BYTES)

        async def scenario():
            async with AsyncStatehouse(shared) as client:
                for number in range(8):
                    await client.put(agent_id, str(number), value)
                events = client.replay(agent_id)
                await anext(events)
                assert await client.get(agent_id, "7") == value
                assert len([event async for event in events]) == 7

        asyncio.run(scenario())
        with Statehouse(shared) as client:
            # The rest of an abandoned stream arrives on a connection that is reused.
            next(client.replay(agent_id))
            assert client.list_keys(agent_id) == list("01234567")

    def test_close_ends_a_watch_in_another_thread(self, shared, agent_id):
        client = Statehouse(shared)
        client.put(agent_id, "key", 1)
        events = client.replay(agent_id, follow=True)
        next(events)
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(next, events)
            client.close()
            with pytest.raises(StatehouseError, match="this client is closed"):
                waiting.result()

    def test_command_line(self, shared, agent_id, tmp_path):
        shell = Shell(SharedDirectory(shared))
        shell.output("put", agent_id, "key", "7")
        assert "7" in shell.output("get", agent_id, "key")
        assert json.loads(shell.output("-o", "json", "cluster", "status"))["healthy"]
        shell.output("verify")
        shell.output("backup", str(tmp_path / "backup"))
        assert (tmp_path / "backup").stat().st_size

    def test_users_cannot_be_created(self, shared):
        with Statehouse(shared) as client, pytest.raises(InvalidRequestError, match="statehoused"):
            client.auth.set_user("ada", ["admin"])

    def test_node_of_another_version_is_not_used(self, shared, monkeypatch):
        monkeypatch.setattr("statehouse._shared.version.__version__", "9.9.9")
        with Statehouse(shared) as client, pytest.raises(DataDirectoryError) as raised:
            client.get("agent", "key")
        assert f"process {node_pid(shared)} has it open with Statehouse 0." in str(raised.value)

    @pytest.mark.slow
    def test_socket_is_recreated_after_temporary_files_are_cleaned(self, shared):
        pid = node_pid(shared)
        shutil.rmtree(socket_of(shared).parent)
        with Statehouse(shared) as client:
            assert client.health() == "ok"
        assert node_pid(shared) == pid


class TestLifetime:
    @pytest.mark.slow
    def test_directory_can_be_copied_and_removed_after_the_last_close(self, directory, tmp_path):
        with Statehouse(directory) as client:
            commit_ts = client.put("agent", "key", "kept")
            socket = socket_of(directory)
        assert not is_open(directory)
        assert not socket.parent.exists()
        shutil.copytree(directory, tmp_path / "copy")
        shutil.rmtree(directory)

        async def reopen():
            async with AsyncStatehouse(tmp_path / "copy") as client:
                assert await client.get("agent", "key", at=commit_ts) == "kept"

        asyncio.run(reopen())
        assert not is_open(tmp_path / "copy")
        assert (tmp_path / "copy" / local_socket.LOG_FILE).read_text() == ""

    @pytest.mark.slow
    def test_racing_processes_share_a_node_that_exits_after_the_last(self, directory):
        code = "input(); [client.increment('agent', 'n') for _ in range(50)]; print(); input()"
        with ExitStack() as stack:
            programs = [stack.enter_context(program(directory, code)) for _ in range(4)]
            for process in programs:
                print(file=process.stdin, flush=True)
            for process in programs:
                assert process.stdout.readline() == "\n", process.stderr.read()
            with Statehouse(directory) as client:
                assert client.get("agent", "n") == 200
                assert client.cluster.status().term == 1
        # The programs were killed, so none of them has called close().
        eventually(lambda: not is_open(directory))

    @pytest.mark.slow
    def test_copy_of_an_open_directory_gets_its_own_node(self, directory, tmp_path):
        with Statehouse(directory) as original:
            original.put("agent", "key", "both")
            shutil.copytree(directory, tmp_path / "copy")
            with Statehouse(tmp_path / "copy") as copy:
                copy.put("agent", "key", "copy")
            with Statehouse(directory) as another:
                assert another.get("agent", "key") == "both"

    @pytest.mark.slow
    def test_directory_that_is_removed_while_open(self, directory):
        with Statehouse(directory) as old:
            old.put("agent", "key", "old")
            node = psutil.Process(node_pid(directory))
            shutil.rmtree(directory)
            eventually(lambda: not node.is_running() or node.status() == psutil.STATUS_ZOMBIE)
            with pytest.raises(DataDirectoryError, match="moved or deleted"):
                old.get("agent", "key")
            assert not directory.exists()
            with Statehouse(directory) as new:
                assert new.get("agent", "key") is None
                with pytest.raises(HistoryReplacedError):
                    old.get("agent", "key")

    @pytest.mark.slow
    def test_values_that_expired_while_closed_are_never_read(self, directory):
        keys = [f"key/{number:04}" for number in range(3000)]
        with Statehouse(directory) as client:
            client.put("agent", "kept", 1, ttl=3600)
            for start in range(0, len(keys), 1000):
                with client.begin_transaction() as tx:
                    for key in keys[start : start + 1000]:
                        tx.write("agent", key, 1, ttl=2)
            expired_s = time.monotonic() + 2
        eventually(lambda: time.monotonic() > expired_s)
        with Statehouse(directory) as client:
            assert client.list_keys("agent") == ["kept"]

    @pytest.mark.slow
    def test_erased_value_leaves_the_disk_and_a_restored_backup_opens(self, directory, tmp_path):
        def is_on_disk():
            return secret in read_files(directory)

        secret, backup, restored = os.urandom(32), str(tmp_path / "backup"), tmp_path / "restored"
        with Statehouse(directory) as client:
            client.put("agent", "secret", secret)
            client.put("agent", "key", "kept")
            client.fork("agent", "fork")
            assert is_on_disk()
            assert not client.erase("agent", key="secret").waiting
            Shell(SharedDirectory(directory)).output("backup", backup)
        assert not is_on_disk()
        restore = [*DAEMON, "restore", backup, "--no-erasures", "--data", restored]
        subprocess.run(restore, check=True, capture_output=True)
        with Statehouse(restored) as client:
            assert client.get("fork", "key") == "kept"

    @pytest.mark.slow
    def test_long_temporary_directory(self, directory, tmp_path, monkeypatch):
        temporary = tmp_path / ("t" * 120)
        temporary.mkdir()
        monkeypatch.setenv("TMPDIR", str(temporary))
        with Statehouse(directory) as client:
            assert client.put("agent", "key", 1) == 1
            assert len(bytes(socket_of(directory))) < 104
        assert not list(temporary.iterdir())


class TestOpenErrors:
    """tests/unit/embedded/test_checks.py covers the other open errors."""

    def test_foreign_directory(self, directory):
        directory.mkdir()
        (directory / "notes.txt").write_text("mine")
        before = contents(directory), directory.stat().st_mode
        with Statehouse(directory) as client, pytest.raises(TransactionAbortedError) as aborted:
            client.put("agent", "key", 1)
        assert isinstance(aborted.value.cause, DataDirectoryError)
        assert "contains 'notes.txt'; choose a new or empty directory" in str(aborted.value)
        assert (contents(directory), directory.stat().st_mode) == before

    def test_server_package_of_another_version(self, directory, monkeypatch):
        monkeypatch.setattr("statehouse._shared.version.__version__", "9.9.9")
        with Statehouse(directory) as client, pytest.raises(DataDirectoryError, match="same vers"):
            client.get("agent", "key")
        assert not directory.exists()

    def test_client_without_the_server_can_use_another_python(self, directory, monkeypatch):
        monkeypatch.setattr("statehouse._shared.extras.find_spec", lambda name: None)
        with pytest.raises(DataDirectoryError, match=r"pip install -e \. .* set STATEHOUSE_PYTHON"):
            Statehouse(directory).get("agent", "key")

    def test_frozen_program_needs_an_interpreter(self, directory, monkeypatch):
        monkeypatch.setattr(sys, "frozen", True, raising=False)
        with pytest.raises(DataDirectoryError, match="set STATEHOUSE_PYTHON"):
            Statehouse(directory).get("agent", "key")
        monkeypatch.setenv("STATEHOUSE_PYTHON", str(directory / "python"))
        with pytest.raises(DataDirectoryError, match=r"cannot run .*No such file"):
            Statehouse(directory).get("agent", "key")
        monkeypatch.setenv("STATEHOUSE_PYTHON", sys.executable)
        with Statehouse(directory) as client:
            assert client.get("agent", "key") is None

    @pytest.mark.slow
    def test_directory_of_a_server(self, directory, tmp_path):
        command = [*DAEMON, "--data", str(directory), "--listen", "127.0.0.1:0", "--name", "mine"]
        with running(command, tmp_path / "log") as (server, address):
            with Statehouse(address) as client:
                client.put("agent", "key", 1)
            with pytest.raises(DataDirectoryError, match=f"process {server.pid} has it open"):
                Statehouse(directory, timeout=5).get("agent", "key")
        with Statehouse(directory) as client:
            assert client.get("agent", "key") == 1
        with running(command, tmp_path / "log") as (_, address), Statehouse(address) as client:
            assert client.cluster.status().members[0].client_address == address
            client.auth.set_user("ada", ["admin"])
        with pytest.raises(DataDirectoryError, match="it has users"):
            Statehouse(directory).get("agent", "key")


class TestFork:
    def test_children_use_the_clients_of_their_parent(self, shared):
        code = """
            import asyncio
            aio = AsyncStatehouse(sys.argv[1])
            def work():
                for _ in range(10):
                    client.increment("fork", "n")
                    asyncio.run(aio.increment("fork", "n"))
            work()
            events = client.replay("fork", follow=True)
            next(events)
            children = []
            for _ in range(3):
                if not (pid := os.fork()):
                    work()
                    client.close()
                    sys.exit()
                children.append(pid)
            work()
            print([os.waitpid(pid, 0)[1] for pid in children], client.get("fork", "n"))
            print(len([next(events) for _ in range(99)]))
            """
        assert run(shared, code, "env", "PYTHONWARNINGS=ignore:This process") == "[0, 0, 0] 100\n99"

    @pytest.mark.slow
    def test_child_outlives_its_parent_and_does_not_keep_its_node(self, directory):
        code = """
            client.increment("agent", "n")
            if os.fork():
                os._exit(0)
            print(flush=True)
            input()
            print(client.increment("agent", "n"))
            client.close()
            """
        with program(directory, code) as process:
            process.stdout.readline()
            eventually(lambda: not is_open(directory))
            print(file=process.stdin, flush=True)
            assert output_of(process) == "2"
