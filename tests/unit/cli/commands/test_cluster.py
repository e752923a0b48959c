"""Cluster status and membership commands. tests/integration/cli changes real clusters."""

import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from statehouse.cli.commands.cluster import show_status
from statehouse.cli.common.settings import Settings
from statehouse.errors import MembershipError, UnavailableError
from statehouse.models.cluster import AddProgress, ClientLoad
from statehouse.testing import Server

from tests.helpers.statuses import MEMBERS, member, node_status, survey

RUNBOOK = "docs/runbook.md"


@pytest.fixture
def status(render):
    """Render the status of a healthy three-node cluster, changed as by `survey`."""

    def status(output="table", **overrides):
        return render(show_status, Settings(output=output), survey(**overrides))

    return status


def test_status_of_a_real_node(ctl, client):
    node = client.cluster.status()
    lines = ctl("cluster", "status").lines
    assert lines[:2] == [f"Cluster: {node.cluster_id}", f"Leader: {node.name}"]
    assert lines[4].split()[:4] == [node.name, node.address, "leader", "serving"]
    assert (lines[3].split()[-1], lines[4].split()[-1]) == ("VERSION", node.version)


def test_status_lists_every_member(status):
    lines = status().lines
    assert lines[:3] == ["Cluster: c-1", "Leader: n1", "Feature level: 2"]
    assert [line.split()[0] for line in lines[4:]] == ["n1", "n2", "n3"]


def test_status_names_members_that_hold_back_the_feature_level(status):
    lines = status(all_nodes={"members": (member(1, level=4), member(2, level=0), member(3))}).lines
    assert lines[2] == "Feature level: 2, held back by n2, n3: upgrade them for level 4"


def test_unreachable_node_fails_the_status(status):
    result = status(n2=None)
    assert (result.code, "unreachable" in result.out) == (1, True)
    assert "n2 is unreachable, so its state is unknown: timed out" in result.err
    document = json.loads(status("json", n2=None).out)
    assert document["healthy"] is False
    assert [node["reachable"] for node in document["nodes"]] == [True, False, True]


def test_endpoint_of_another_cluster_fails_the_status(ctl, server):
    """For example, an old node that comes back after `statehoused recover`."""
    with Server() as other:
        result = ctl("--address", f"{server.url},{other.url}", "cluster", "status")
    assert (result.code, "clients may reach either" in result.err) == (1, True)


def test_cluster_without_a_leader_fails_the_status(status):
    all_nodes = {"leader_name": "", "role": "follower"}
    result = status(all_nodes=all_nodes)
    assert (result.code, "Leader: none" in result.out) == (1, True)
    assert "the cluster has no leader" in result.err
    assert json.loads(status("json", all_nodes=all_nodes).out)["leaders"] == []


@pytest.mark.parametrize(
    ("name", "fields", "message"),
    [
        ("n1", None, "n1 responds at host:1, not at its registered address"),
        (
            "n2",
            {"lifecycle": "joining", "node_uuid": "new"},
            "not mounted, mount it; otherwise run `cluster remove n2`, then",
        ),
        ("n2", {"cluster_id": "c-2"}, "n2 at host:2 belongs to cluster c-2, but n1 to c-1"),
        (
            "n1",
            {"members": (*MEMBERS[:2], member(3, problem="it needs 900 MiB of disk"))},
            "n3 cannot install a snapshot: it needs 900 MiB of disk",
        ),
        ("n2", {"corruption": "7.sst is missing"}, "on n2, 7.sst is missing. Replace that member"),
        ("n2", {"problem": "it is blocked"}, "n2 is not ready: it is blocked"),
        ("n1", {"members": (*MEMBERS[:2], member(3, lagging=True))}, "n3 is lagging behind"),
        ("n3", {"lifecycle": "draining"}, "n3 is draining and not serving"),
        ("n3", {"name": "n1", "node_uuid": "uuid-1"}, "another node, n1, responds at its address"),
        ("n3", {"chain_head": b"x" * 32}, "n1 and n3 differ at commit 0"),
        ("n3", {"members": (member(1), member(3))}, "same log but different members"),
        ("n1", {"role": "follower"}, "a leader election is in progress"),
    ],
)
def test_status_fails_although_all_nodes_name_one_leader(status, name, fields, message):
    result = status(**{name: fields})
    assert result.code == 1
    assert message in result.err


def test_status_warns_if_expiry_is_not_working(status):
    fault = "values do not expire: the clock of n1 is wrong"
    result = status(n1={"expiry_fault": fault})
    assert (result.code, result.err) == (
        0,
        f"warning: {fault} ({RUNBOOK}#statehouseexpirystopped)\n",
    )


def test_status_shows_full_disks_in_the_table_and_in_json(status):
    changes = {
        "n1": {"write_rejection": "low disk space on n2"},
        "n2": {"disk_free_bytes": 5 << 20},
    }
    result = status(**changes)
    assert result.code == 1
    n1, n2, _ = result.out.splitlines()[4:]
    assert (" 20.0 GiB" in n1, "disk full" in n2, " 5 MiB" in n2) == (True,) * 3
    document = json.loads(status("json", **changes).out)
    assert document["healthy"] is False
    assert [problem["node"] for problem in document["problems"]] == ["", "n2"]
    assert result.err.splitlines() == [
        "{severity}: {message} ({runbook})".format(**problem) for problem in document["problems"]
    ]


def test_status_names_the_runbook_when_no_node_responds(ctl):
    result = ctl("--url", "127.0.0.1:1", "--timeout", "0.2", "-o", "json", "cluster", "status")
    assert (result.code, json.loads(result.out)["healthy"]) == (1, False)
    assert f"{RUNBOOK}#statehousedown" in result.err


@pytest.mark.parametrize(
    ("rejection", "code", "word", "text"),
    [
        ("low disk space on n1", 1, "read-only", "writes are rejected"),
        (None, 0, "ok", "did not say"),
    ],
)
def test_health_calls_only_a_writable_cluster_healthy(
    ctl, client, monkeypatch, rejection, code, word, text
):
    node = replace(client.cluster.status(), write_rejection=rejection)
    monkeypatch.setattr(type(client.cluster), "status", lambda *_: node)
    result = ctl("health")
    assert (result.code, text in result.out, "healthy" in result.out) == (code, True, False)
    assert json.loads(ctl("-o", "json", "health").out)["status"] == word


@pytest.mark.parametrize("field", ["corruption", "failed_verification"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_health_does_not_call_corrupt_data_ok(ctl, client, monkeypatch, role, field):
    leader = client.cluster.status()
    nodes = {"leader": leader, "follower": replace(leader, name="other", role="follower")}
    nodes[role] = replace(nodes[role], **{field: "a checksum is wrong"})

    def status(_cluster, address=None, **_):
        return nodes["leader" if address else "follower"]

    monkeypatch.setattr(type(client.cluster), "status", status)
    result = ctl("-o", "json", "health")
    problem = f"on {nodes[role].name}, a checksum is wrong"
    assert (result.code, json.loads(result.out)) == (0, {"status": "corrupt", "problem": problem})


@pytest.fixture
def cut_links(client, monkeypatch):
    """Make the commands see a cluster in which, for each (a, b), a is not connected to b."""

    def cut_links(*links, size=3, for_calls=None):
        numbers, calls = range(1, size + 1), []

        def status(_, address="host:1"):
            calls.append(address)
            own = int(address.removeprefix("host:")) if address.startswith("host:") else 1
            down = links if for_calls is None or len(calls) <= for_calls else ()
            peers = tuple(member(other, connected=(own, other) not in down) for other in numbers)
            return node_status(member(own), members=peers)

        monkeypatch.setattr(type(client.cluster), "status", status)
        monkeypatch.setattr(type(client.cluster), "commit_no_op", lambda _: 9)
        monkeypatch.setattr("statehouse.cli.commands.cluster._RECONNECT_POLL_S", 0)
        monkeypatch.setattr("statehouse.cli.commands.cluster._RECONNECT_S", 60 if for_calls else 0)

    return cut_links


@pytest.mark.parametrize("link", [(2, 3), (3, 2)])
def test_a_link_between_followers_that_stays_down_is_named(ctl, cut_links, link):
    cut_links(link)
    for result in (ctl("cluster", "status"), ctl("cluster", "can-stop", "n1")):
        assert (result.code, result.err.count("n2 and n3 are not connected")) == (1, 1)
    assert ctl("cluster", "can-stop", "n2").code == 0


@pytest.mark.parametrize("command", [["status"], ["can-stop", "n1"]])
def test_a_restarted_member_gets_the_time_to_connect(ctl, cut_links, command):
    cut_links((2, 3), for_calls=12)
    result = ctl("cluster", *command)
    assert (result.code, result.err) == (0, "")


def test_can_stop_needs_a_quorum_whose_members_are_all_connected(ctl, cut_links):
    cut_links((2, 3), size=5)
    assert "n2, n4, n5 keep the quorum" in ctl("cluster", "can-stop", "n1").out
    cut_links((2, 3), (4, 5), size=5)
    assert "only 2 would remain" in ctl("cluster", "can-stop", "n1").err


@pytest.fixture
def n2_reports(client, monkeypatch):
    """Make the commands see three nodes. n2's statuses have these changes; the last one stays."""

    def n2_reports(*changes):
        remaining = list(changes)

        def status(_, address="host:1"):
            if address != "host:2":
                return node_status(member(3 if address == "host:3" else 1))
            return node_status(member(2), **(remaining.pop(0) if remaining[1:] else remaining[0]))

        monkeypatch.setattr(type(client.cluster), "status", status)
        monkeypatch.setattr(type(client.cluster), "commit_no_op", lambda _: 9)
        monkeypatch.setattr("statehouse.cli.commands.cluster._RECONNECT_POLL_S", 0)

    return n2_reports


def refusing(age_s):
    return {"certificate_fault": "wrong host", "certificate_fault_age_s": age_s}


@pytest.mark.parametrize("command", [["status"], ["can-stop", "n2"]])
def test_refused_certificate_files_fail_unless_a_renewal_completes(ctl, n2_reports, command):
    n2_reports(refusing(0), refusing(9), {})
    result = ctl("cluster", *command)
    assert (result.code, result.err) == (0, "")
    n2_reports(refusing(0), refusing(10))
    result = ctl("cluster", *command)
    assert result.code == 1
    assert "could not start again" in result.err
    assert "wrong host" in result.err


@pytest.mark.parametrize(
    "fields", [refusing(60), {"certificate_expires_at": datetime(2020, 1, 1, tzinfo=UTC)}]
)
def test_can_stop_refuses_only_the_node_that_could_not_start_again(ctl, n2_reports, fields):
    n2_reports(fields)
    assert [ctl("cluster", "can-stop", name).code for name in ("n2", "n3")] == [1, 0]


@pytest.mark.parametrize("command", [["status"], ["can-stop", "n2"], ["can-stop", "n3"]])
def test_an_unwritable_directory_fails_with_its_cure(ctl, n2_reports, command):
    fault = "cannot write to /data: run `chmod -R u+rwX /data`"
    n2_reports({"directory_fault": fault})
    result = ctl("cluster", *command)
    assert (result.code, fault in result.err) == (1, True)


def test_load_is_summed_busiest_first_and_names_a_missing_member(
    ctl, client, n2_reports, monkeypatch
):
    def load(_, address):
        if address == "host:3":
            raise UnavailableError("timed out")
        own = ClientLoad(f"only-{address}", 5, 0)
        return [own, ClientLoad("everywhere", 3, 1)]

    n2_reports({})
    monkeypatch.setattr(type(client.cluster), "load", load)
    result = ctl("cluster", "status", "--load")
    assert result.out.splitlines()[1].split() == ["everywhere", "6.00", "2.00"]
    assert (result.code, result.err) == (1, "the calls to n3 are not included: timed out\n")


def test_load_is_not_called_zero_by_a_node_that_is_no_member(ctl, client, monkeypatch):
    joining = node_status(member(3), lifecycle="joining", members=())
    monkeypatch.setattr(type(client.cluster), "status", lambda _: joining)
    result = ctl("cluster", "status", "--load")
    assert (result.code, "n3 is not a member of a cluster" in result.err) == (1, True)


def test_members(ctl, client):
    (node,) = client.cluster.status().members
    header, row = (line.split() for line in ctl("cluster", "members").lines)
    assert header == ["NAME", "CLIENT_ADDRESS", "PEER_ADDRESS", "VOTER", "UUID"]
    assert (row[0], row[-2:]) == (node.name, ["yes", node.node_uuid])
    assert json.loads(ctl("cluster", "members", "-o", "json").out)[0]["name"] == node.name


def test_transfer_leader_reports_the_leader(ctl, client):
    node = client.cluster.status()
    result = ctl("cluster", "transfer-leader", node.name)
    assert result.out == f"{node.name} is the leader in term {node.term}\n"
    document = json.loads(ctl("cluster", "transfer-leader", node.name, "-o", "json").out)
    assert document["leader_name"] == node.name


def test_remove_shows_the_remaining_members(ctl, client, monkeypatch):
    monkeypatch.setattr(type(client.cluster), "remove_member", lambda *_: [member(1)])
    assert ctl("cluster", "remove", "n3").lines[0] == "n3 is no longer a member"
    remaining = json.loads(ctl("cluster", "remove", "n2", "-o", "json").out)
    assert [node["name"] for node in remaining] == ["n1"]


STEPS = [
    AddProgress("preparing", 0, 0, 0, None),
    AddProgress("snapshot", 0, 0, 0, None),
    AddProgress("snapshot", 50, 200, 0, None),
    AddProgress("snapshot", 200, 200, 0, None),
    AddProgress("catching_up", 200, 200, 7, None),
    AddProgress("voting", 200, 200, 0, member(4)),
]
INTERRUPTED = [STEPS[0], UnavailableError("interrupted")]


@pytest.fixture
def add(ctl, client, monkeypatch):
    """Run `cluster add`. Each argument lists the progress messages and errors of one attempt."""

    def add(*attempts, address="peer:4", output="table"):
        remaining = iter(attempts)

        def add_member(*_):
            for step in next(remaining):
                if isinstance(step, Exception):
                    raise step
                yield step

        monkeypatch.setattr(type(client.cluster), "add_member", add_member)
        return ctl("cluster", "add", address, "-o", output)

    return add


def test_add_reports_each_phase_on_stderr(add):
    result = add(STEPS)
    assert result.lines == ["n4 is now a voting member"]
    assert result.err.splitlines() == [
        "waiting up to 2 minutes for peer:4 to respond and to find this cluster",
        "the leader is creating a snapshot",
        "sending the snapshot: 50 of 200 bytes (25 %)",
        "catching up: 7 log entries behind",
        "promoted to voter",
    ]
    assert json.loads(add(STEPS, output="json").out)["member"]["peer_address"] == "peer:4"


@pytest.mark.parametrize(
    ("address", "advice"),
    [("n4", "is not host:port"), ("peer:70000", "is not"), ("http://peer:4", "without http://")],
)
def test_add_rejects_a_bad_address_before_it_announces_a_wait(ctl, address, advice):
    result = ctl("cluster", "add", address)
    assert (result.code, advice in result.err, "waiting" in result.err) == (2, True, False)


def test_add_fails_without_confirmation(add):
    result = add(STEPS[:-1])
    assert (result.code, result.out) == (1, "")
    assert "did not confirm" in result.err


def test_add_retries_when_an_election_interrupts_it(add, client, monkeypatch):
    assert add(INTERRUPTED, STEPS).lines == ["n4 is now a voting member"]
    rejected = [MembershipError("already a member")]
    result = add(INTERRUPTED, rejected)
    assert (result.code, "already a member" in result.err) == (1, True)
    # The test's single node has no peer address.
    status = client.cluster.status()
    voter = replace(status.members[0], peer_address="peer:1")
    monkeypatch.setattr(type(client.cluster), "status", lambda _: replace(status, members=(voter,)))
    result = add(INTERRUPTED, rejected, address=voter.peer_address)
    assert result.lines == [f"{voter.name} is now a voting member"]
    assert add(*[INTERRUPTED] * 9).code == 1
