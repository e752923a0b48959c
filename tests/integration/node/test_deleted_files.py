"""A node whose files are deleted saves its data and stops; one that cannot write says so."""

import os
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest
from statehouse_cluster.restart_check import SEGMENT_CHECK_INTERVAL_S
from statehouse_server.recovery import force_new_cluster

from statehouse import Statehouse, StatehouseError
from tests.helpers import forking
from tests.helpers.daemon import DAEMON, running
from tests.helpers.embedded import contents, node_pid
from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import TIMEOUT_S, eventually

EXIT_FAULT = 70
SAVED = "It has saved all its data in new files, and nothing is lost"


def delete(data: Path, pattern: str = "**/*.log") -> None:
    files = list(data.glob(pattern))
    assert files
    for file in files:
        file.unlink()


def serve(tmp_path: Path, *wrapper: str, data: str = "data"):
    command = [*wrapper, *DAEMON, "--data", str(tmp_path / data), "--listen", "127.0.0.1:0"]
    return running(command, tmp_path / "output")


def assert_keys(client: Statehouse, keys) -> None:
    assert set(keys) <= set(client.list_keys("bot"))
    assert list(client.integrity.verify())[-1].ok


def recover(source: Path, target: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [*DAEMON, "recover", "--from", str(source), "--new-cluster", "--no-erasures"]
    command += ["--name", "n1", "--data", str(target), *options]
    return forking.run(command, capture_output=True, text=True)


def test_cluster_keeps_every_acknowledged_commit_if_all_logs_are_deleted(fresh_cluster, tmp_path):
    cluster, acknowledged, began_at = fresh_cluster(), [], []

    def write() -> None:
        with cluster.client(timeout=3) as client, pytest.raises(StatehouseError):  # noqa: PT012
            while True:
                key = f"key-{len(acknowledged)}"
                began_at.append(time.monotonic())
                client.put("bot", key, 1)
                acknowledged.append(key)

    leader = cluster.node(cluster.leader())
    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    eventually(lambda: len(acknowledged) > 50)
    for node in cluster.nodes:
        delete(node.data)
    check_due_at = time.monotonic() + SEGMENT_CHECK_INTERVAL_S
    for node in cluster.nodes:
        assert node.wait_for_exit(TIMEOUT_S)
        assert SAVED in node.log.read_text()
    writer.join(TIMEOUT_S)
    assert began_at[len(acknowledged) - 1] < check_due_at, "a commit passed a check that was due"

    def end_of_state(node) -> tuple[int, int]:
        survivor = force_new_cluster.examine(node.data, without_log=True)
        return survivor.log_term, survivor.log_index

    result = recover(
        max(cluster.nodes, key=end_of_state).data, tmp_path / "recovered", "--without-log"
    )
    assert result.returncode == 0, result.stderr
    with serve(tmp_path, data="recovered") as (_, address), Statehouse(address) as client:
        assert_keys(client, acknowledged)

    # Only the leader is sure to have applied the last commit, so this needs the followers' logs.
    followers = [node for node in cluster.nodes if node.number != leader.number]
    for node in followers:
        cluster.spawn(node.number)
    eventually(lambda: all(node.report().serving for node in followers))
    with Statehouse(
        ",".join(node.client_address for node in followers), timeout=TIMEOUT_S
    ) as client:
        assert set(acknowledged) <= set(client.list_keys("bot"))


@pytest.mark.extended
def test_others_go_on_and_the_member_returns_after_its_logs_were_deleted(fresh_cluster):
    cluster = fresh_cluster()
    leader = cluster.node(cluster.leader())
    with cluster.client() as client:
        client.put("bot", "before", 1)
        delete(leader.data)
        client.put("bot", "after", 1)
        assert leader.wait_for_exit(TIMEOUT_S)
        cluster.restart(leader.number)
        assert_keys(client, ["before", "after"])


@pytest.mark.parametrize(
    "pattern",
    [
        "state/*/*.log",
        *(
            pytest.param(pattern, marks=pytest.mark.extended)
            for pattern in ("journal/*", "identity.json", "state/current.json", "state/*/CURRENT")
        ),
    ],
)
def test_idle_node_saves_itself_and_starts_again(tmp_path, pattern):
    with serve(tmp_path) as (process, address), Statehouse(address) as client:
        client.put("bot", "key", 1)
        delete(tmp_path / "data", pattern)
        assert process.wait(TIMEOUT_S) == EXIT_FAULT
    output = (tmp_path / "output").read_text()
    assert SAVED in output
    assert "Traceback" not in output
    with serve(tmp_path) as (_, address), Statehouse(address) as client:
        assert_keys(client, ["key"])


@pytest.mark.extended
def test_node_that_is_stopped_right_after_the_deletion_saves_itself_too(tmp_path):
    with serve(tmp_path) as (_, address), Statehouse(address) as client:
        client.put("bot", "key", 1)
        delete(tmp_path / "data")
    with serve(tmp_path) as (_, address), Statehouse(address) as client:
        assert_keys(client, ["key"])


@pytest.mark.extended
def test_nothing_is_written_into_a_directory_that_took_the_nodes_place(tmp_path):
    data = tmp_path / "data"
    with serve(tmp_path):
        pass
    shutil.copytree(data, tmp_path / "copy")
    before = contents(tmp_path / "copy")
    with serve(tmp_path) as (process, address), Statehouse(address) as client:
        client.put("bot", "key", 1)
        process.send_signal(signal.SIGSTOP)
        data.rename(tmp_path / "moved")
        (tmp_path / "copy").rename(data)
        process.send_signal(signal.SIGCONT)
        assert process.wait(TIMEOUT_S) == EXIT_FAULT
    assert "moved, deleted or overwritten" in (tmp_path / "output").read_text()
    assert contents(data) == before


@pytest.mark.extended
def test_recover_names_the_cause_if_the_node_was_killed_before_it_could_save(tmp_path):
    with serve(tmp_path) as (process, address), Statehouse(address) as client:
        client.put("bot", "key", 1)
        process.kill()
    delete(tmp_path / "data", "journal/*.log")
    assert "Add --without-log" in recover(tmp_path / "data", tmp_path / "new").stderr
    delete(tmp_path / "data", "state/*/*.log")
    result = recover(tmp_path / "data", tmp_path / "new", "--without-log")
    assert result.returncode == 1
    assert "is empty, although the node has run" in result.stderr


@pytest.mark.extended
def test_node_in_memory_goes_on_if_its_temporary_files_are_cleaned_up(tmp_path):
    command = ["env", f"TMPDIR={tmp_path}", *DAEMON, "--use-memory", "--listen", "127.0.0.1:0"]
    with running(command, tmp_path / "output") as (process, address), Statehouse(address) as client:
        client.put("bot", "before", 1)
        delete(tmp_path)
        client.put("bot", "after", 1)
        assert_keys(client, ["before", "after"])
    assert process.returncode == 0


def test_embedded_program_goes_on_after_its_logs_were_deleted(tmp_path):
    directory = tmp_path / "data"
    with Statehouse(directory) as client:
        client.put("bot", "before", 1)
        first_node = node_pid(directory)
        delete(directory)
        client.put("bot", "after", 1)
        # The old node may still have taken that write, if it came between two of its checks.
        log = directory / "local" / "node.log"
        eventually(lambda: log.exists() and SAVED in log.read_text())
        assert_keys(client, ["before", "after"])
        assert node_pid(directory) != first_node


@pytest.mark.extended
@pytest.mark.parametrize("pattern", ["**/*.log", "identity.json"])
def test_embedded_directory_that_is_closed_right_after_the_deletion_opens_again(tmp_path, pattern):
    with Statehouse(tmp_path / "data") as client:
        client.put("bot", "key", 1)
        delete(tmp_path / "data", pattern)
    with Statehouse(tmp_path / "data") as client:
        assert_keys(client, ["key"])


@pytest.fixture
def unprivileged() -> tuple[str, ...]:
    """A wrapper for a command, under which permissions apply even if the tests run as root."""
    if os.geteuid() != 0:
        return ()
    wrapper = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
    works = (
        shutil.which("setpriv") and not subprocess.run([*wrapper, "true"], check=False).returncode
    )
    skip_if("" if works else "root needs setpriv to give up its privileges")
    return wrapper


def test_unwritable_directory_is_reported_with_a_cure_that_works(tmp_path, unprivileged):
    data = tmp_path / "data"
    cure = f"chmod -R u+rwX {data}"
    with serve(tmp_path, *unprivileged) as (_, address), Statehouse(address) as client:

        def fault() -> str:
            return client.cluster.status(address).directory_fault

        assert fault() == ""
        for directory in (data, data / "journal", data / "state" / "db-1"):
            directory.chmod(0o500)
            eventually(fault)
            assert fault() == f"cannot write to {directory}: run `{cure}`"
            client.put("bot", "key", 1)
            subprocess.run(cure.split(), check=True)
            eventually(lambda: not fault())
    data.chmod(0o500)
    command = [*unprivileged, *DAEMON, "--data", str(data), "--listen", "127.0.0.1:0"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
    data.chmod(0o700)
    assert result.returncode == 1
    assert f"permission denied for {data}: run `{cure}`" in result.stderr
