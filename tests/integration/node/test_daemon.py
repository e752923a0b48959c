"""The `statehoused` process: startup, startup errors, signals and exit codes."""

import contextlib
import itertools
import json
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import contextmanager

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from statehouse_proto.services import CLUSTER_SERVICE, STATE_SERVICE, V1_SERVICE, methods

from tests.helpers import forking
from tests.helpers.waiting import TIMEOUT_S, eventually

CLIENT = b"client-of-a-test"
KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}


class Daemon:
    """A running daemon and its output so far."""

    def __init__(self, *arguments, env=None):
        self.process = forking.start(
            [sys.executable, "-m", "statehouse_server.daemon", *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, **(env or {})},
        )
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self.output += line

    def wait_for_output(self, pattern):
        return eventually(lambda: re.search(pattern, self.output))

    @property
    def address(self):
        return self.wait_for_output(r"listen=(\S+)")[1]

    def stop(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        return self.wait()

    def wait(self):
        code = self.process.wait(TIMEOUT_S)
        self._reader.join(TIMEOUT_S)
        return code


@contextmanager
def daemon(*arguments, env=None):
    running = Daemon(*arguments, env=env)
    try:
        yield running
    finally:
        if running.process.poll() is None:
            running.process.kill()
        running.wait()
        running.process.stdout.close()


@contextmanager
def connect(address):
    with grpc.insecure_channel(address) as channel:

        def call(service, name, **fields):
            method = methods(service)[name]
            stub = channel.unary_stream if method.server_streaming else channel.unary_unary
            response = stub(
                method.path,
                request_serializer=method.request.SerializeToString,
                response_deserializer=method.response.FromString,
            )(method.request(**fields), timeout=TIMEOUT_S, wait_for_ready=True)
            return list(response) if method.server_streaming else response

        yield channel, call


def wait_until_serving(channel):
    def check():
        request = health_pb2.HealthCheckRequest(service="")
        response = health_pb2_grpc.HealthStub(channel).Check(
            request, timeout=TIMEOUT_S, wait_for_ready=True
        )
        return response.status == health_pb2.HealthCheckResponse.SERVING

    eventually(check)


def write(call, sequence, value=b"1"):
    return call(
        STATE_SERVICE,
        "Commit",
        op_id={"client_id": CLIENT, "sequence": sequence},
        operations=[{**KEY, "value": {"json": value}}],
    )


def loopback_flags(tmp_path):
    return ["--listen", "127.0.0.1:0", "--data", str(tmp_path / "data")]


def startup_error(*arguments, env=None, code=1):
    """Return the one-line error of a start that must fail."""
    result = subprocess.run(
        [sys.executable, "-m", "statehouse_server.daemon", *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        env={**os.environ, **(env or {})},
    )
    assert result.returncode == code, result.stderr
    lines = [line for line in result.stderr.splitlines() if line.startswith("statehoused: ")]
    assert len(lines) == 1, result.stderr
    assert "Traceback" not in result.stderr
    return lines[0]


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
@pytest.mark.cold_start
def test_acknowledged_writes_survive_a_graceful_stop(tmp_path, stop_signal, request):
    # Under nohup, the node would inherit an ignored SIGHUP, and keep ignoring it.
    inherited = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, inherited))
    for round_number in (1, 2):
        with daemon(*loopback_flags(tmp_path)) as node, connect(node.address) as (channel, call):
            wait_until_serving(channel)
            assert write(call, round_number).versions == [round_number]
            assert node.stop(stop_signal) == 0
            assert "Stopped" in node.output


def test_acknowledged_writes_survive_sigkill(tmp_path):
    for round_number in (1, 2, 3):
        with daemon(*loopback_flags(tmp_path)) as node, connect(node.address) as (channel, call):
            wait_until_serving(channel)
            response = write(call, round_number)
            assert (response.commit_ts, response.versions) == (round_number, [round_number])
            node.stop(signal.SIGKILL)


@pytest.mark.cold_start
def test_health_probes_and_prometheus_metrics(tmp_path):
    options = (*loopback_flags(tmp_path), "--http-listen", "127.0.0.1:0")
    with daemon(*options) as node, connect(node.address) as (channel, call):
        wait_until_serving(channel)
        write(call, 1)
        http_address = node.wait_for_output(r"http=(\S+)")[1]

        def page(path):
            with urllib.request.urlopen(
                f"http://{http_address}/{path}", timeout=TIMEOUT_S
            ) as response:
                return response.read().decode()

        assert page("livez") == "alive\n"
        assert page("readyz") == "ready\n"
        assert 'statehouse_commits_total{outcome="committed"} 1.0\n' in page("metrics")
        # This metric comes from the consensus layer.
        assert re.search(r"statehouse_journal_sync_duration_seconds_count [1-9]", page("metrics"))
        assert node.stop() == 0


def test_stop_under_write_load_loses_nothing(tmp_path):
    acknowledged = []
    with daemon(*loopback_flags(tmp_path)) as node, connect(node.address) as (channel, call):
        wait_until_serving(channel)

        def keep_writing():
            with contextlib.suppress(grpc.RpcError):
                acknowledged.extend(
                    write(call, sequence).commit_ts for sequence in itertools.count(1)
                )

        writer = threading.Thread(target=keep_writing)
        writer.start()
        eventually(lambda: len(acknowledged) > 20)
        assert node.stop() == 0
        writer.join(TIMEOUT_S)
        assert not writer.is_alive()
    with daemon(*loopback_flags(tmp_path)) as node, connect(node.address) as (channel, call):
        wait_until_serving(channel)
        pages = call(STATE_SERVICE, "Replay")
        stored = {event.commit_ts for page in pages for event in page.events}
        assert set(acknowledged) <= stored
        assert stored == set(range(1, len(stored) + 1))


@pytest.mark.cold_start
def test_in_memory_node_leaves_no_files(tmp_path):
    env = {"STATEHOUSE_USE_MEMORY": "1", "TMPDIR": str(tmp_path)}
    with (
        daemon("--listen", "127.0.0.1:0", env=env) as node,
        connect(node.address) as (
            channel,
            call,
        ),
    ):
        wait_until_serving(channel)
        assert write(call, 1).commit_ts == 1
        assert "in memory" in node.output
        assert node.stop() == 0
    assert list(tmp_path.iterdir()) == []


def test_in_memory_mode_is_disabled_by_zero(tmp_path):
    env = {"STATEHOUSE_USE_MEMORY": "0"}
    with daemon(*loopback_flags(tmp_path), env=env) as node, connect(node.address) as (channel, _):
        wait_until_serving(channel)
        assert node.stop() == 0
    assert (tmp_path / "data" / "identity.json").exists()


def test_node_waits_for_its_client_port_to_become_free(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        node = Daemon("--listen", address, "--data", str(tmp_path / "data"))
        node.wait_for_output(f"The port is in use; waiting for it listen={address}")
    try:
        node.wait_for_output("now=serving")
        assert node.stop() == 0
    finally:
        node.process.kill()
        node.wait()
        node.process.stdout.close()


@pytest.mark.cold_start
def test_node_keeps_files_private_and_raises_its_file_descriptor_limit(tmp_path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    try:
        node = Daemon(*loopback_flags(tmp_path))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    with contextlib.ExitStack() as stack:
        stack.callback(node.process.stdout.close)
        stack.callback(node.wait)
        stack.callback(node.process.kill)
        host, _, port = node.address.rpartition(":")
        for _ in range(300):
            stack.enter_context(socket.create_connection((host, int(port))))
        channel, call = stack.enter_context(connect(node.address))
        wait_until_serving(channel)
        for sequence in range(1, 4):
            write(call, sequence)
        assert node.stop() == 0
    paths = [tmp_path / "data", *(tmp_path / "data").rglob("*")]
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


def test_peer_port_in_use_is_a_startup_error(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        output = startup_error(*loopback_flags(tmp_path), "--peer-listen", address, code=75)
    assert address in output


def test_data_directory_in_use_is_a_startup_error(tmp_path):
    with daemon(*loopback_flags(tmp_path)) as node:
        node.wait_for_output("now=serving")
        output = startup_error(*loopback_flags(tmp_path), code=75)
        assert f"in use by process {node.process.pid}" in output
        assert node.stop() == 0


def test_data_directory_of_another_node_is_rejected(tmp_path):
    with daemon(*loopback_flags(tmp_path)) as node:
        node.wait_for_output("now=serving")
        node.stop()
    assert "belongs to node 'n1'" in startup_error(*loopback_flags(tmp_path), "--name", "n2")


@pytest.mark.parametrize("corrupted", ["identity.json", "journal", "state"])
def test_corrupt_file_is_named_in_the_startup_error(tmp_path, corrupted):
    with daemon(*loopback_flags(tmp_path)) as node, connect(node.address) as (channel, call):
        wait_until_serving(channel)
        for sequence in range(1, 20):
            write(call, sequence)
        node.stop()
    for path in sorted((tmp_path / "data").rglob("*")):
        relative = path.relative_to(tmp_path / "data").as_posix()
        if path.is_file() and relative.startswith(corrupted) and path.stat().st_size:
            corrupt(path)
    assert str(tmp_path / "data") in startup_error(*loopback_flags(tmp_path))


def corrupt(path):
    data = bytearray(path.read_bytes())
    start = len(data) // 2
    for offset in range(start, min(start + 16, len(data))):
        data[offset] ^= 0xFF
    path.write_bytes(data)


def test_uncreatable_data_directory_is_a_startup_error(tmp_path):
    (tmp_path / "file").touch()
    output = startup_error(*loopback_flags(tmp_path), "--data", str(tmp_path / "file" / "data"))
    assert f"{tmp_path}/file/data: Not a directory" in output


def test_invalid_setting_is_reported_with_its_name_and_source(tmp_path):
    output = startup_error(env={"STATEHOUSE_ADDR": "127.0.0.1:65536"})
    assert "listen" in output
    assert "STATEHOUSE_ADDR" in output


def test_settings_can_be_printed_without_starting(tmp_path):
    result = subprocess.run(
        [sys.executable, "-m", "statehouse_server.daemon", "--name", "n9", "--print-config"],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=True,
        cwd=tmp_path,
    )
    assert 'name = "n9"  # flag --name' in result.stdout
    assert list(tmp_path.iterdir()) == []


def test_all_services_share_one_port(tmp_path):
    with daemon(*loopback_flags(tmp_path)) as node, connect(node.address) as (channel, call):
        wait_until_serving(channel)
        assert call(V1_SERVICE, "Health").status == "ok"
        version = call(V1_SERVICE, "Version").version
        status = call(CLUSTER_SERVICE, "Status")
        assert (status.version, status.lifecycle) == (version, "serving")
        assert status.leader_address == node.address
        assert node.stop() == 0


@pytest.mark.cold_start
def test_log_lines_can_be_json(tmp_path):
    with daemon(*loopback_flags(tmp_path), "--log-format", "json") as node:
        node.wait_for_output('"now": "serving"')
        node.stop()
    lines = [line for line in node.output.splitlines() if line.startswith("{")]
    assert {"time", "level", "logger", "message"} <= set(json.loads(lines[0]))
    assert not [line for line in node.output.splitlines() if not line.startswith("{")]


def test_vulnerable_grpc_is_not_exposed_to_the_network(tmp_path):
    program = "from statehouse_server.daemon import main; import grpc; grpc.__version__ = '1.81.2'"
    # A documentation address, which no host has, in case the node does try to listen.
    options = ["--listen", "192.0.2.1:50051", "--data", tmp_path / "data"]
    command = [sys.executable, "-c", f"{program}; main()", *options]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 1
    assert "with grpcio 1.81.2" in result.stderr
    assert "install grpcio>=1.84" in result.stderr
    assert list(tmp_path.iterdir()) == []
