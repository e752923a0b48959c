"""statehousectl as people run it, on a real cluster."""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import threading

import pytest

from statehouse import Statehouse
from tests.helpers.shell import CTL, Shell
from tests.helpers.waiting import eventually


@pytest.fixture
def ctl(cluster):
    return Shell(cluster)


def test_health_and_version_are_answered(ctl):
    assert "healthy" in ctl.process("health")
    assert ctl.process("version").startswith("Version: ")


def test_an_answer_from_the_cluster_comes_at_once(ctl):
    def seconds():
        # Of processor time: what it costs, whatever else the machine does meanwhile.
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        ctl.process("version")
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    assert any(seconds() < 0.8 for _ in range(10))


def test_what_is_put_can_be_read_at_every_point(ctl, agent_id):
    value = '{"n": [1, {"x": 9007199254740993}]}'
    first = json.loads(ctl.output("put", agent_id, "k", value, "-o", "json"))
    ctl.output("put", agent_id, "k", "-", stdin='"second"')
    ctl.output("delete", agent_id, "k")
    assert ctl("get", agent_id, "k").returncode == 1
    for point in (["--at", str(first["commit_ts"])], ["--version", "1"]):
        document = json.loads(ctl.output("get", agent_id, "k", *point, "-o", "json"))
        assert document["value"] == json.loads(value)
    assert json.loads(ctl.output("keys", agent_id, "-o", "json")) == []


def test_a_condition_that_does_not_hold_is_told_in_one_sentence(ctl, agent_id):
    ctl.output("put", agent_id, "k", "1")
    refused = ctl("put", agent_id, "k", "2", "--if-absent")
    assert refused.returncode == 1
    assert refused.stderr.startswith("Error: ")
    assert "Traceback" not in refused.stderr
    assert "\n" not in refused.stderr.strip()


def test_history_is_told_in_lines_and_in_json(ctl, agent_id):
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


def test_dump_and_load_carry_an_agent_over(ctl, agent_id, tmp_path):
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
    again = ctl.output("load", agent_id, str(tmp_path / "dump.json"), "--merge")
    assert "wrote 0 keys" in again


def test_agents_and_namespaces_are_listed(ctl, agent_id):
    ctl.output("--namespace", f"space-{agent_id}", "put", agent_id, "k", "1")
    assert ctl.output("agents", "--namespace", f"space-{agent_id}") == f"{agent_id}\n"
    assert f"space-{agent_id}" in json.loads(ctl.output("namespaces", "-o", "json"))


def test_the_status_shows_three_nodes_and_one_leader(ctl):
    def roles() -> list[str]:
        document = json.loads(ctl("cluster", "status", "-o", "json").stdout)
        assert document["sound"] is True
        return sorted(node["role"] for node in document["nodes"])

    # A node that is busy for a moment does not answer in time, or another one is elected.
    eventually(lambda: roles() == ["follower", "follower", "leader"])
    assert len(json.loads(ctl.output("cluster", "members", "-o", "json"))) == 3


def test_nobody_listening_is_one_sentence_and_exit_code_one():
    ended = subprocess.run(
        [*CTL, "--address", "127.0.0.1:1", "--timeout", "1", "health"],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert (ended.returncode, ended.stdout) == (1, "")
    assert ended.stderr.startswith("Error: ")
    assert "Traceback" not in ended.stderr


def test_a_reader_that_leaves_is_quiet(ctl, agent_id):
    for number in range(3):
        ctl.output("put", agent_id, f"k{number}", "-", stdin=json.dumps("x" * 200_000))
    pipeline = f'"{sys.executable}" -m statehouse.cli replay {agent_id} --json | head -c 10'
    ended = subprocess.run(
        ["bash", "-c", pipeline], env=ctl.environment, capture_output=True, check=False, timeout=60
    )
    assert len(ended.stdout) == 10
    assert ended.stderr == b""


def test_tail_follows_across_the_death_of_the_leader(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    ctl = Shell(cluster)
    ctl.output("put", agent_id, "k", "0")
    follower = ctl.start("tail", agent_id, "-f", "-o", "json")
    seen: list[int] = []

    def listen():
        seen.extend(json.loads(line)["operations"][0]["value"] for line in follower.stdout)

    listener = threading.Thread(target=listen)
    listener.start()
    try:
        # It shows a few last entries only: one that starts late has missed what came before them.
        eventually(lambda: seen == [0], what="the tail's start")
        with Statehouse(url=cluster.endpoints) as client:
            for number in range(1, 20):
                if number == 10:
                    cluster.kill(eventually(cluster.leader, what="a leader"))
                with client.begin_transaction() as tx:
                    tx.write(agent_id, "k", number)
        eventually(lambda: len(seen) >= 20, what="every commit in the tail")
        assert seen == list(range(20)), "no gap, no repeat, in order"
    finally:
        follower.send_signal(2)
        code = follower.wait(timeout=60)
        listener.join()
        message = follower.stderr.read()
        follower.stdout.close()
        follower.stderr.close()
    assert (code, message.strip()) == (130, "")


def test_members_are_added_led_and_removed(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    ctl = Shell(cluster)
    ctl.output("put", agent_id, "k", '"kept"')
    joined = ctl("cluster", "add", cluster.join(4))
    assert joined.returncode == 0, joined.stderr
    assert joined.stdout == "n4 is a member and votes\n"

    def links() -> list[bool]:
        members = json.loads(ctl.output("cluster", "members", "-o", "json"))
        return [member["connected"] for member in members]

    # A new member and the leader link anew, and the lead is given only to who is linked.
    eventually(lambda: links() == [True] * 4, what="all linked with the leader")

    def transferred() -> str:
        told = ctl("cluster", "transfer", "n4", "-o", "json")
        assert told.returncode == 0, told.stderr
        return json.loads(told.stdout)["leader_name"]

    assert eventually(transferred) == "n4"
    stale = Statehouse(url=cluster.node(4).client_address)
    with stale:
        assert stale.get_state(agent_id, "k").value == "kept"
    remaining = json.loads(ctl.output("cluster", "remove", "n4", "-o", "json"))
    assert sorted(member["name"] for member in remaining) == ["n1", "n2", "n3"]
    assert json.loads(ctl.output("get", agent_id, "k", "-o", "json"))["value"] == "kept"
    refused = ctl("cluster", "remove", "n9")
    assert refused.returncode == 1
    assert "n9" in refused.stderr
