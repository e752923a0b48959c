"""LocalCluster and scripts/local_cluster.py, which must never touch unrelated processes."""

import json
import os
import re
import runpy
import select
import shlex
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Barrier, BrokenBarrierError
from types import SimpleNamespace

import psutil
import pytest
from statehouse.testing import ClusterError, LocalCluster, local_cluster, processes
from statehouse.testing.node import Node
from statehouse.testing.processes import Process, free_base_port

from statehouse import Statehouse
from tests.helpers import markdown, members
from tests.helpers.background import wait_for_background_work
from tests.helpers.waiting import eventually

SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "local_cluster.py"


def _run(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(SCRIPT), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def _with_any_leader(transcript: str) -> str:
    """Let any node be the one that is killed, and any other the new leader."""
    transcript = re.sub(r"killed n\d", "killed n...", transcript)
    new_leader = "n... leader serving term ... commit 1...\n"
    return re.sub(r"^(n\d  127.*\n)+", new_leader, transcript, flags=re.MULTILINE)


@pytest.mark.slow
def test_the_guide_fails_over_replaces_a_member_and_restarts(tmp_path):
    name = "docs/local-cluster.md"
    page = markdown.snippets(name, (SCRIPT.parents[1] / name).read_text("utf-8"))
    transcripts = [
        replace(snippet, not_run="", code=_with_any_leader(snippet.code))
        for snippet in page
        if "local_cluster.py start" in snippet.code
    ]
    port = free_base_port(4)
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        # Each command gets a new shell, so the transcript's `export` does not last.
        "STATEHOUSE_URL": ",".join(f"127.0.0.1:{port + offset}" for offset in range(3)),
    }
    replacements = {
        ".py start": f".py start --base-port {port}",
        ".py status": ".py status || test $? = 1",  # One member is down.
        ":51054": f":{port + 1003}",
        "scripts/local_cluster.py": shlex.quote(str(SCRIPT)),
    }
    try:
        executed = markdown.run(
            transcripts * 2,
            directory=tmp_path,
            environment=environment,
            replacements=replacements,
        )
    finally:
        _run("wipe", "--data", tmp_path / "local-cluster")
    assert executed == 4


@pytest.mark.slow
def test_cluster_lifecycle_from_the_command_line(tmp_path):
    data = tmp_path / "nodes"
    # free_base_port keeps the ports reserved while the cluster is stopped.
    started = _run("start", "--base-port", str(free_base_port(4)), "--data", data)
    try:
        assert started.returncode == 0, started.stderr
        url = re.search(r"^export STATEHOUSE_URL=(.+)$", started.stdout, re.MULTILINE)[1]
        assert len(url.split(",")) == 3
        with Statehouse(url=url) as client:
            with client.begin_transaction() as tx:
                tx.write("a", "k", {"kept": True})
            assert _run("start", "--data", data).returncode == 0, "start must be idempotent"

            killed = _run("kill", "n2", "--data", data)
            assert re.fullmatch(r"killed n2, (the leader|a follower)\n", killed.stdout)
            one_down = _run("status", "--data", data)
            assert one_down.returncode == 1
            assert re.search(r"^n2 .* not running$", one_down.stdout, re.MULTILINE)
            output = _run("kill", "2", "--data", data)
            assert (output.returncode, output.stderr) == (
                1,
                "local_cluster: n2 is not running: there is nothing to kill\n",
            )
            assert client.get_state("a", "k").value == {"kept": True}
        assert _run("restart", "2", "--data", data).returncode == 0
        assert "there is no n7" in _run("restart", "7", "--data", data).stderr
        # Retry, because a busy node may time out.
        eventually(lambda: _run("status", "--data", data).returncode == 0)
        assert _run("join", "4", "--data", data).returncode == 0  # never added as a member

        stopped = _run("stop", "--data", data)
        assert (stopped.returncode, stopped.stderr) == (0, "")
        assert _run("status", "--data", data).returncode == 1
        assert _run("start", "--data", data).returncode == 0
        with Statehouse(url=url) as client:
            assert client.get_state("a", "k").value == {"kept": True}
    finally:
        assert _run("wipe", "--data", data).returncode == 0
    assert not data.exists()
    assert f"there is no cluster in {data}" in _run("stop", "--data", data).stderr


@pytest.mark.extended
def test_a_member_that_was_removed_while_it_was_down_stays_stopped(fresh_cluster):
    cluster = fresh_cluster()
    cluster.kill(1)
    with cluster.client() as client:
        client.put("shop", "limit", 250)
        members.remove(client, "n1")
    # Nothing has told the cluster's directory of the removal.
    cluster.stop()
    cluster.start()
    assert [node.name for node in cluster.members] == ["n2", "n3"]
    assert str(cluster.node(1).report()).endswith("  removed")
    for command in (cluster.restart, cluster.join):
        with pytest.raises(ClusterError, match=r"n1 was removed .* use `join 4`"):
            command(1)
    with pytest.raises(ClusterError, match=r"n2 is already a member; .* use `join 4`"):
        cluster.join(2)
    with cluster.client() as client:
        assert client.get("shop", "limit") == 250


def test_a_long_wait_says_what_it_waits_for(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(local_cluster, "QUIET_WAIT_S", -1.0)
    monkeypatch.setattr(Node, "pid", lambda _: 1)
    cluster = LocalCluster(tmp_path, nodes=2)
    answers = iter([False, True])
    with caplog.at_level("INFO", "statehouse.testing"):
        cluster.wait(lambda _: next(answers), writes=False)
    assert caplog.messages == ["waiting for n1, n2 to respond"]


def test_start_succeeds_even_if_a_node_is_busy_afterwards(tmp_path, capsys):
    busy = SimpleNamespace(
        start=lambda: None,
        reports=list,
        update_membership=lambda _: None,
        accepts_writes=lambda _: False,
        members=[],
        nodes=[SimpleNamespace(client_address="one", was_removed=False)],
    )
    run = runpy.run_path(str(SCRIPT))["_run"]
    run.__globals__["LocalCluster"] = lambda *_, **__: busy
    arguments = SimpleNamespace(command="start", data=tmp_path, nodes=1, base_port=0)
    assert run(arguments) == 0
    assert "not accepting writes\nexport STATEHOUSE_URL=one" in capsys.readouterr().out


def test_clusters_run_side_by_side(fresh_cluster):
    first, second = fresh_cluster(nodes=1), fresh_cluster(nodes=1)
    with Statehouse(url=first.endpoints) as client, client.begin_transaction() as tx:
        tx.write("a", "k", 1)
    with Statehouse(url=second.endpoints) as client:
        assert not client.get_state("a", "k").exists


def test_ports_are_reserved_before_the_cluster_starts(monkeypatch):
    base = free_base_port(12)
    client_ports = [base, base + 10]
    peers = [port + processes.PEER_PORT_OFFSET for port in client_ports]
    monkeypatch.setattr(processes, "FREE_PORTS", [*client_ports, *peers])
    with pytest.raises(ClusterError, match="no free ports"):
        free_base_port(1)


@pytest.mark.slow
def test_port_in_use_is_reported_and_nothing_starts(tmp_path):
    base = free_base_port(1)
    with socket.socket() as occupied:
        occupied.bind(("127.0.0.1", base))
        occupied.listen()
        result = _run("start", "--nodes", "1", "--base-port", str(base), "--data", tmp_path / "c")
    assert result.returncode == 1
    assert f"127.0.0.1:{base}, which n1 needs, is in use" in result.stderr
    assert LocalCluster(tmp_path / "c", base_port=base + 10), "other ports may be chosen now"


def test_concurrent_starts_launch_the_cluster_once(tmp_path, monkeypatch):
    barrier, started, start = Barrier(2), [], Process.start

    def check_ports(_):
        with suppress(BrokenBarrierError):  # the second start is blocked by the lock
            barrier.wait(0.5)

    monkeypatch.setattr(Node, "check_ports", check_ports)
    monkeypatch.setattr(Process, "start", lambda *names: started.append(names) or start(*names))
    port = free_base_port(1)
    clusters = [LocalCluster(tmp_path / "one", nodes=1, base_port=port) for _ in range(2)]
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(LocalCluster.start, clusters))
        assert len(started) == 1
    finally:
        clusters[0].wipe()


@pytest.mark.slow
def test_directory_records_its_layout_and_rejects_a_different_one(tmp_path):
    directory = tmp_path / "c"
    directory.mkdir()
    (directory / "cluster.json").write_text(json.dumps({"nodes": 3, "base_port": 21000}))
    assert LocalCluster(directory).endpoints == "127.0.0.1:21000,127.0.0.1:21001,127.0.0.1:21002"
    with pytest.raises(ClusterError, match="has nodes 3, not 5"):
        LocalCluster(directory, nodes=5)


def test_process_counts_as_running_immediately_after_start(tmp_path):
    # Regression: about 1% were reported dead while the kernel was still loading the executable.
    for _ in range(500):
        process = Process.start(["/bin/sleep", "60"], tmp_path / "log")
        was_running = process.is_running("60")
        os.kill(process.pid, signal.SIGKILL)
        os.waitpid(process.pid, 0)
        assert was_running


def test_process_that_exits_during_inspection_leaves_no_zombie(tmp_path, monkeypatch):
    process, started_ticks = (
        Process.start(["/bin/sleep", "60"], tmp_path / "log"),
        processes._started_ticks,
    )

    def kill_then_read(pid):
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: started_ticks(pid) is None)

    monkeypatch.setattr(processes, "_started_ticks", kill_then_read)
    assert not process.is_running("60")
    assert not psutil.pid_exists(process.pid)


def test_process_is_recognized_after_macos_sets_its_clock(monkeypatch):
    monkeypatch.setattr(psutil, "LINUX", False)
    process = Process(os.getpid(), processes._started_ticks(os.getpid()))
    boot_time = psutil.boot_time()
    monkeypatch.setattr(psutil, "boot_time", lambda: boot_time + 2)
    assert process.is_running("")


def test_process_that_reuses_the_recorded_pid_is_not_killed(tmp_path):
    cluster = LocalCluster(tmp_path / "c", nodes=1, base_port=21000)
    node = cluster.node(1)
    node.directory.mkdir(parents=True)
    command = [sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as unrelated:
        # Until exec completes, only the start time distinguishes it from a node.
        assert unrelated.stdout.readline() == b"\n"
        started = processes._started_ticks(unrelated.pid)
        for ticks in (started, started - 1):
            node.record.write_text(json.dumps({"pid": unrelated.pid, "started_ticks": ticks}))
            with pytest.raises(ClusterError, match="is not running"):
                cluster.kill(1)
            assert cluster.stop() == []
        assert unrelated.poll() is None
        unrelated.communicate(b"\n")
    assert unrelated.returncode == 0


def test_a_recorded_pid_that_is_gone_is_not_running(tmp_path):
    cluster = LocalCluster(tmp_path / "c", nodes=1, base_port=21000)
    cluster.node(1).directory.mkdir(parents=True)
    cluster.node(1).record.write_text(json.dumps({"pid": 2**22 + 1, "started_ticks": None}))
    assert cluster.node(1).pid() is None


def test_wipe_rejects_a_directory_without_a_cluster(tmp_path):
    (tmp_path / "precious").write_text("data")
    result = _run("wipe", "--data", tmp_path)
    assert result.returncode == 1
    assert "nothing was removed" in result.stderr
    assert (tmp_path / "precious").exists()


def test_wipe_deletes_only_the_files_of_the_cluster(tmp_path):
    others = ["notes.txt", "data/mine", "n1/notes.txt", "n8n/data/mine", "n2024/data/mine"]
    for name in others:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("precious")
    before = set(tmp_path.rglob("*"))
    with LocalCluster(tmp_path, nodes=1) as cluster:
        cluster.join(2)
        assert [node.name for node in cluster.nodes] == ["n1", "n2"]
        LocalCluster(tmp_path).wipe()
    assert set(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("text", ['{"nodes": ["a", "b"]}', "{}", "[]", "not JSON"])
def test_another_programs_cluster_json_is_not_taken_for_ours(tmp_path, text):
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(ClusterError, match="does not describe a local cluster"):
        LocalCluster(tmp_path).wipe()
    assert (tmp_path / "cluster.json").read_text() == text


def test_an_empty_path_is_not_the_current_directory():
    with pytest.raises(ClusterError, match="data is empty"):
        LocalCluster("")
    result = _run("status", "--data", "")
    assert (result.returncode, "the path is empty" in result.stderr) == (2, True)


@pytest.mark.slow
def test_node_that_exits_on_startup_is_reported(tmp_path, monkeypatch):
    directory = tmp_path / "c"
    (directory / "n1").mkdir(parents=True)
    # A file in its place prevents creating the data directory.
    (directory / "n1" / "data").write_text("")
    result = _run("start", "--nodes", "1", "--base-port", "0", "--data", directory)
    assert result.returncode == 1
    assert "n1 exited" in result.stderr
    assert LocalCluster(directory).node(1).pid() is None


def test_a_killed_node_leaves_no_zombie_behind(fresh_cluster):
    cluster = fresh_cluster(nodes=1)
    pid = cluster.node(1).pid()
    cluster.kill(1)
    eventually(lambda: not psutil.pid_exists(pid), description=f"process {pid} to exit")


def test_environment_settings_do_not_reach_the_nodes(fresh_cluster, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_USE_MEMORY", "1")
    cluster = fresh_cluster(nodes=1)
    assert any(cluster.node(1).data.iterdir())
    assert "STATEHOUSE_USE_MEMORY" in os.environ


def test_temporary_cluster_survives_a_kill_and_cleans_up():
    with LocalCluster() as cluster, cluster.client() as client:
        directory, pids = cluster.directory, [node.pid() for node in cluster.nodes]
        client.transact(lambda tx: tx.write("a", "k", 1))
        wait_for_background_work(client)
        cluster.kill(1)
        # A stopped process must not block the cleanup.
        os.kill(pids[1], signal.SIGSTOP)
        assert client.get_state("a", "k", stale=True).value == 1
    assert not directory.exists()
    assert not [pid for pid in pids if psutil.pid_exists(pid)]


@pytest.mark.slow
def test_temporary_cluster_exits_when_its_parent_is_killed(tmp_path):
    script = (
        "from statehouse.testing import LocalCluster\n"
        "with LocalCluster(nodes=1) as cluster:\n"
        "    print(cluster.directory, flush=True)\n"
        "    input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    ) as parent:
        cluster = LocalCluster(parent.stdout.readline().strip())
        assert cluster.node(1).pid() is not None
        parent.kill()
    eventually(lambda: cluster.node(1).pid() is None, description="the node to exit")


def test_node_inherits_no_file_descriptors(tmp_path):
    read_end, write_end = os.pipe()
    os.set_inheritable(write_end, True)
    process = Process.start(["/bin/sleep", "60"], tmp_path / "log")
    os.close(write_end)
    try:
        assert select.select([read_end], [], [], 30)[0], "the process keeps the pipe open"
    finally:
        os.kill(process.pid, signal.SIGKILL)
        os.waitpid(process.pid, 0)
        os.close(read_end)
