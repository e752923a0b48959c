"""Operating: status, members, and changes of them."""

from __future__ import annotations

import json

import pytest
from statehouse.errors import MembershipError, UnavailableError
from statehouse.models.cluster import AddProgress

from tests.unit.cli.fake_client import FakeClient, member


def test_status_asks_every_member_itself(ctl, fake):
    shown = ctl("--address", "127.0.0.1:50051", "cluster", "status")
    assert shown.code == 0
    lines = shown.out.splitlines()
    assert lines[:3] == ["Cluster: c-1", "Leader: n1", "Feature level: 2"]
    assert [line.split()[0] for line in lines[4:]] == ["n1", "n2", "n3"]
    assert fake.asked_for_status == [
        None,
        "127.0.0.1:50051",
        "127.0.0.1:50052",
        "127.0.0.1:50053",
    ]


def test_status_names_who_holds_the_feature_level_back(ctl, fake):
    fake.members[0], fake.members[1] = member(1, level=4), member(2, level=0)
    shown = ctl("cluster", "status").out.splitlines()
    assert shown[2] == "Feature level: 2, held back by n2, n3: upgrade them for level 4"


def test_a_silent_node_is_shown_and_is_exit_code_one(ctl, fake):
    fake.silent.add("127.0.0.1:50052")
    shown = ctl("cluster", "status")
    assert shown.code == 1
    assert "no answer" in shown.out
    assert "n2 gave no answer: does not answer" in shown.err
    document = json.loads(ctl("cluster", "status", "-o", "json").out)
    assert document["sound"] is False
    assert [node["answers"] for node in document["nodes"]] == [True, False, True]


def test_a_node_at_another_address_than_its_first_is_told_so(ctl, fake):
    fake.silent.add("127.0.0.1:50051")
    assert "n1 answers at 127.0.0.1:50051, and not where" in ctl("cluster", "status").err


def test_a_member_that_came_back_with_an_empty_disk_is_told_to_mount_its_own_first(ctl, fake):
    fake.new_disks.add("n2")
    assert "if that one is only not mounted, mount it; else cluster remove n2, then" in (
        ctl("cluster", "status").err
    )


def test_a_node_with_the_disk_of_another_cluster_is_named(ctl, fake):
    fake.strangers.add("n2")
    shown = ctl("cluster", "status")
    assert shown.code == 1
    assert "n2 at 127.0.0.1:50052 is of cluster c-2, and n1 of c-1" in shown.err


def test_an_old_node_that_clients_are_still_led_to_is_named(ctl, fake):
    """As after `recover`, when its disk comes back."""
    fake.strangers.add("127.0.0.1:50059")
    shown = ctl("--address", "127.0.0.1:50051,127.0.0.1:50059", "cluster", "status")
    assert shown.code == 1
    assert "is of cluster c-2, and n1 of c-1: clients take both for one" in shown.err


def test_a_cluster_without_leader_is_exit_code_one(ctl, fake):
    fake.leader_name = ""
    shown = ctl("cluster", "status")
    assert shown.code == 1
    assert "Leader: none" in shown.out
    assert "n1 knows no leader" in shown.err
    assert json.loads(ctl("cluster", "status", "-o", "json").out)["leaders"] == []


def test_a_member_without_room_is_named(ctl, fake):
    fake.members[2] = member(3, problem="it needs 900 MiB of disk, 5 MiB are free")
    shown = ctl("cluster", "status")
    assert shown.code == 1
    assert "n3 cannot take the state of the cluster: it needs 900 MiB of disk" in shown.err


@pytest.mark.parametrize(
    ("name", "fields", "message"),
    [
        ("n3", {"lifecycle": "draining"}, "n3 is draining and does not serve"),
        ("n3", {"name": "n1", "node_uuid": "uuid-1"}, "another node, n1, answers at its address"),
        ("n3", {"chain_head": b"x" * 32}, "n1 and n3 differ at commit_ts 0"),
        ("n3", {"members": (member(1), member(3))}, "same log but different members"),
        ("n1", {"role": "follower"}, "the leader is changing"),
    ],
)
def test_status_fails_although_all_nodes_name_one_leader(ctl, fake, name, fields, message):
    fake.statuses[name] = fields
    shown = ctl("cluster", "status")
    assert shown.code == 1
    assert message in shown.err


def test_add_fails_without_confirmation(ctl, monkeypatch):
    steps = [AddProgress("catching_up", 200, 200, 7, None)]
    monkeypatch.setattr(FakeClient, "add_member", lambda *_: iter(steps))
    ended = ctl("cluster", "add", "127.0.0.1:51054")
    assert (ended.code, ended.out) == (1, "")
    assert "did not confirm" in ended.err


def test_status_says_why_nothing_expires(ctl, fake):
    fake.expiry_fault = "values do not expire: the clock of n1 is wrong"
    shown = ctl("cluster", "status")
    assert (shown.code, shown.err) == (0, f"{fake.expiry_fault}\n")


def test_members_are_a_table_or_a_list(ctl):
    table = ctl("cluster", "members").out.splitlines()
    assert table[0].split() == ["NAME", "CLIENTS", "PEERS", "VOTES", "NODE"]
    assert len(table) == 4
    listed = json.loads(ctl("cluster", "members", "-o", "json").out)
    assert [member["name"] for member in listed] == ["n1", "n2", "n3"]


def test_adding_tells_each_phase_on_stderr_and_the_end_on_stdout(ctl):
    ended = ctl("cluster", "add", "127.0.0.1:51054")
    assert (ended.code, ended.out) == (0, "n4 is a member and votes\n")
    assert ended.err.splitlines() == [
        "the leader makes a copy of its state",
        "sending the state: 50 of 200 bytes (25 %)",
        "catching up: 7 log entries behind",
        "the new member votes",
    ]
    document = json.loads(ctl("cluster", "add", "127.0.0.1:51054", "-o", "json").out)
    assert document["member"]["peer_address"] == "127.0.0.1:51054"


def test_an_addition_is_repeated_when_an_election_interrupts_it(ctl, fake):
    address, interrupted = "127.0.0.1:51054", UnavailableError("interrupted")
    fake.interruptions = [interrupted]
    assert ctl("cluster", "add", address).out == "n4 is a member and votes\n"

    fake.interruptions = [interrupted, MembershipError("it belongs to this cluster already")]
    refused = ctl("cluster", "add", address)
    assert (refused.code, "belongs to this cluster already" in refused.err) == (1, True)

    fake.interruptions = [interrupted, MembershipError("it belongs to this cluster already")]
    fake.members.append(member(4, peer_address=address))
    assert ctl("cluster", "add", address).out == "n4 is a member and votes\n"

    fake.interruptions = [interrupted] * 9
    assert ctl("cluster", "add", address).code == 1


def test_removing_shows_who_remains(ctl):
    assert ctl("cluster", "remove", "n3").out.splitlines()[0] == "n3 is no longer a member"
    remaining = json.loads(ctl("cluster", "remove", "n2", "-o", "json").out)
    assert [member["name"] for member in remaining] == ["n1"]


def test_transferring_tells_the_new_leader(ctl):
    assert ctl("cluster", "transfer", "n3").out == "n3 leads, in term 4\n"
    assert json.loads(ctl("cluster", "transfer", "-o", "json").out)["leader_name"] == "n2"
