"""End-to-end tests of statehousectl on a real cluster."""

import json
import subprocess
import sys
import threading

import pytest

from statehouse import Statehouse
from tests.helpers import forking
from tests.helpers.shell import CTL, Shell
from tests.helpers.waiting import TIMEOUT_S, eventually


def test_health_and_version(ctl):
    assert "healthy" in ctl.process("health")
    assert ctl.process("version").startswith("Version: ")


def test_written_values_can_be_read_by_commit_ts_and_version(ctl, agent_id):
    value = '{"n": [1, {"x": 9007199254740993}]}'
    first = json.loads(ctl.output("put", agent_id, "k", value, "-o", "json"))
    ctl.output("put", agent_id, "k", "-", stdin='"second"')
    ctl.output("delete", agent_id, "k")
    assert ctl("get", agent_id, "k").returncode == 1
    for point in (["--at", str(first["commit_ts"])], ["--version", "1"]):
        document = json.loads(ctl.output("get", agent_id, "k", *point, "-o", "json"))
        assert document["value"] == json.loads(value)
    assert json.loads(ctl.output("keys", agent_id, "-o", "json")) == []


def test_failed_precondition_prints_a_one_line_error(ctl, agent_id):
    ctl.output("put", agent_id, "k", "1")
    result = ctl("put", agent_id, "k", "2", "--if-absent")
    assert result.returncode == 1
    assert result.stderr.startswith("Error: ")
    assert "Traceback" not in result.stderr
    assert "\n" not in result.stderr.strip()


def test_replay_prints_text_and_json(ctl, agent_id):
    for number in range(5):
        ctl.output("put", agent_id, f"tool/{number}", str(number), "--reason", "because")
    lines = ctl.output("replay", agent_id).splitlines()
    assert len(lines) == 5
    assert "TOOL" in lines[0]
    events = [json.loads(line) for line in ctl.output("replay", agent_id, "--json").splitlines()]
    assert [event["operations"][0]["value"] for event in events] == [0, 1, 2, 3, 4]
    assert events[0]["metadata"]["reason"] == "because"
    bounds = [str(events[k]["commit_ts"]) for k in (1, 3)]
    between = ctl.output("replay", agent_id, "--start-ts", bounds[0], "--end-ts", bounds[1])
    assert between.splitlines() == lines[1:4]
    assert ctl.output("tail", agent_id, "-n", "2").splitlines() == lines[3:]
    assert json.loads(ctl.output("inspect", agent_id, "-o", "json"))["event_count"] == 5


def test_dump_and_load_copy_an_agent(ctl, agent_id, tmp_path):
    (tmp_path / "raw").write_bytes(bytes(range(256)))
    ctl.output("put", agent_id, "raw", "--bytes-file", str(tmp_path / "raw"))
    ctl.output("put", agent_id, "deep", '{"a": [[{"b": null}], 1e-9]}')
    ctl.output("dump", agent_id, "-o", str(tmp_path / "dump.json"))
    ctl.output("load", f"{agent_id}-copy", str(tmp_path / "dump.json"))
    copied = json.loads(ctl.output("dump", f"{agent_id}-copy"))
    original = json.loads((tmp_path / "dump.json").read_text())
    assert {k: (r["value"], r.get("value_base64")) for k, r in copied.items()} == {
        k: (r["value"], r.get("value_base64")) for k, r in original.items()
    }
    assert ctl("load", agent_id, str(tmp_path / "dump.json")).returncode == 1
    repeated = ctl.output("load", agent_id, str(tmp_path / "dump.json"), "--merge")
    assert "wrote 0 keys" in repeated


def test_agents_and_namespaces_are_listed(ctl, agent_id):
    ctl.output("--namespace", f"space-{agent_id}", "put", agent_id, "k", "1")
    assert ctl.output("agents", "--namespace", f"space-{agent_id}") == f"{agent_id}\n"
    assert f"space-{agent_id}" in json.loads(ctl.output("namespaces", "-o", "json"))


def test_status_shows_three_nodes_and_one_leader(ctl):
    def roles() -> list[str]:
        document = json.loads(ctl("cluster", "status", "-o", "json").stdout)
        assert document["healthy"] is True
        return sorted(node["role"] for node in document["nodes"])

    # Retry, because a busy node may time out or an election may be in progress.
    eventually(lambda: roles() == ["follower", "follower", "leader"])
    assert len(json.loads(ctl.output("cluster", "members", "-o", "json"))) == 3


def test_unreachable_server_prints_an_error_and_exits_with_1():
    result = forking.run(
        [*CTL, "--address", "127.0.0.1:1", "--timeout", "1", "health"],
        capture_output=True,
        text=True,
    )
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith("Error: ")
    assert "Traceback" not in result.stderr


def test_broken_pipe_is_silent(ctl, agent_id):
    for number in range(3):
        ctl.output("put", agent_id, f"k{number}", "-", stdin=json.dumps("x" * 200_000))
    pipeline = f'"{sys.executable}" -m statehouse.cli replay {agent_id} --json | head -c 10'
    result = subprocess.run(
        ["bash", "-c", pipeline], env=ctl.environment, capture_output=True, check=False
    )
    assert len(result.stdout) == 10
    assert result.stderr == b""


@pytest.mark.slow
def test_tail_survives_leader_failure(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    ctl = Shell(cluster)
    ctl.output("put", agent_id, "k", "0")
    tail = ctl.start("tail", agent_id, "-f", "-o", "json")
    values: list[int] = []

    def listen():
        values.extend(json.loads(line)["operations"][0]["value"] for line in tail.stdout)

    listener = threading.Thread(target=listen)
    listener.start()
    try:
        # tail shows only the last few entries, so it must be running before the writes begin.
        eventually(lambda: values == [0], description="the tail's start")
        with Statehouse(url=cluster.endpoints) as client:
            for number in range(1, 20):
                if number == 10:
                    cluster.kill(eventually(cluster.leader, description="a leader"))
                with client.begin_transaction() as tx:
                    tx.write(agent_id, "k", number)
        eventually(lambda: len(values) >= 20, description="every commit in the tail")
        assert values == list(range(20)), "events must arrive once and in order"
    finally:
        tail.send_signal(2)
        code = tail.wait(timeout=TIMEOUT_S)
        listener.join()
        message = tail.stderr.read()
        tail.stdout.close()
        tail.stderr.close()
    assert (code, message.strip()) == (130, "")


@pytest.mark.slow
def test_add_member_transfer_leadership_and_remove_member(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    ctl = Shell(cluster)
    ctl.output("put", agent_id, "k", '"kept"')
    joined = ctl("cluster", "add", cluster.join(4))
    assert joined.returncode == 0, joined.stderr
    assert joined.stdout == "n4 is now a voting member\n"

    def connected_flags() -> list[bool]:
        members = json.loads(ctl.output("cluster", "members", "-o", "json"))
        return [member["connected"] for member in members]

    # Leadership is transferred only to a connected member, and a new member reconnects first.
    eventually(lambda: connected_flags() == [True] * 4, description="all members connected")

    def transfer_leadership() -> str:
        result = ctl("cluster", "transfer-leader", "n4", "-o", "json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)["leader_name"]

    assert eventually(transfer_leadership) == "n4"
    client = Statehouse(url=cluster.node(4).client_address)
    with client:
        assert client.get_state(agent_id, "k").value == "kept"
    remaining = json.loads(ctl.output("cluster", "remove", "n4", "-o", "json"))
    assert sorted(member["name"] for member in remaining) == ["n1", "n2", "n3"]
    assert json.loads(ctl.output("get", agent_id, "k", "-o", "json"))["value"] == "kept"
    failed = ctl("cluster", "remove", "n9")
    assert failed.returncode == 1
    assert "n9" in failed.stderr
