"""Whoever reaches the peer port may say anything: the link ends, the node and its files do not.

Strangers only get answers. A member that turned hostile sends every message of the protocol with
every field absurd; the messages are made from the schemas, so new ones are covered by themselves.
"""

from __future__ import annotations

import contextlib
import itertools
from typing import TYPE_CHECKING, Any

import msgspec
import pytest
from statehouse_cluster.interfaces import MembershipBusyError, NotLeaderError, Role
from statehouse_cluster.network import wire
from statehouse_cluster.network.handshake import Hello, HelloReply
from statehouse_cluster.network.probe import ProbeError, probe
from statehouse_cluster.network.wire import encode

from tests.helpers.consensus_cluster import Cluster, Node, free_addresses
from tests.helpers.hostile import HostileMember, send_after_hello
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

NUMBERS = (0, 1, 2**31, 2**32 + 1, 2**63, 2**64 - 1)
TEXTS = ("", "..", "/", "../../elsewhere", "a\nb", "\x1b[2J", "x" * 5000, "n1", "9-9-00000000")
STRANGER = Hello("probe", "stranger", "f" * 32, "", "", "")
VOTE = encode({"type": "response_vote", "x_term": 9, "term": 9})
PAYLOADS = (b"", b"\x07", b"\x02", b"\x02\x90", b"\x02" + b"\xff" * 100)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three members; `elsewhere`, beside their folders, must stay as it is."""
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere" / "precious").write_text("precious")
    made = Cluster(tmp_path / "nodes", 3)
    made.settle()
    made.commit("before")
    yield made
    made.close()
    assert [path.name for path in tmp_path.iterdir() if path.name != "nodes"] == ["elsewhere"]
    assert (tmp_path / "elsewhere" / "precious").read_text() == "precious"


def absurd_messages(term: int) -> Iterator[tuple[str, bytes]]:
    """Every message, honest but for one field that takes each absurd value; then all fields."""
    for schema in wire.SCHEMAS:
        fields = ("x_term", *schema.fields)
        honest = {name: 0 if name in schema.flags else term for name in fields}
        snapshot_ids = ("9-9-00000000", *TEXTS) if schema.has_snapshot_id else ("",)
        changes = [{name: value} for name in fields for value in NUMBERS]
        changes += [dict.fromkeys(fields, value) for value in NUMBERS]
        for change in changes:
            values = {**honest, **change}
            numbers = [values[name] % (256 if name in schema.flags else 2**64) for name in fields]
            head = schema.layout.pack(schema.number, *numbers)
            yield schema.type, head + snapshot_ids[0].encode()
        for snapshot_id in snapshot_ids:
            head = schema.layout.pack(schema.number, *honest.values())
            yield schema.type, head + snapshot_id.encode() + b"\0"


def absurd_appends(term: int, last_index: int) -> Iterator[tuple[str, bytes]]:
    honest = {"term": term, "commit_index": 0, "x_round": 0, "x_term": term}
    honest |= {"prevLogIdx": last_index, "prevLogTerm": term}
    for name, value in itertools.product(honest, NUMBERS):
        yield name, _append({**honest, name: value})
    for payload in PAYLOADS:
        yield "entries", _append(honest, (payload, last_index + 1, term))


def _append(fields: Mapping[str, Any], *entries: tuple[bytes, int, int]) -> bytes:
    return encode({"type": "append_entries", **fields, "entries": list(entries)})


def test_no_message_of_a_member_ends_a_node(cluster: Cluster) -> None:
    leader = cluster.leader().name
    hostile_name, follower = sorted(set(cluster.nodes) - {leader})
    cluster.kill(hostile_name)
    hostile = HostileMember(cluster.folder, hostile_name, cluster.peers[hostile_name])
    sent = set()
    for victim in (leader, follower):
        address = cluster.peers[victim]
        hostile.introduce(victim, address)
        status = cluster.nodes[victim].consensus.status()
        messages = itertools.chain(
            absurd_messages(status.term), absurd_appends(status.term, status.log_last_index)
        )
        for kind, payload in messages:
            reply = send_after_hello(address, hostile.hello(target_name=victim), payload)
            assert reply is not None
            assert reply.ok, reply.text
            sent.add(kind)
    assert sent >= {schema.type for schema in wire.SCHEMAS}
    hostile.close()
    cluster.commit("after")
    assert [node.faults for node in cluster.nodes.values()] == [[], []]
    cluster.start(hostile_name)


def hellos(victim: HelloReply) -> Iterator[Hello]:
    """A hello in a member's name, each field absurd, for every purpose."""
    member = next((m for m in victim.members if m.name != victim.name), None)
    name, uuid = (member.name, member.uuid) if member else ("n9", "f" * 32)
    for purpose in ("raft", "snapshot", "probe"):
        honest = Hello(purpose, name, uuid, victim.cluster_id, "127.0.0.1:9", "", victim.name)
        yield honest
        for field in msgspec.structs.fields(Hello):
            values = TEXTS if isinstance(getattr(honest, field.name), str) else ((), NUMBERS)
            for value in values:
                yield msgspec.structs.replace(honest, **{field.name: value})


def test_a_stranger_is_told_who_is_there_and_nothing_else(cluster: Cluster) -> None:
    gone = next(name for name in cluster.nodes if name != cluster.leader().name)
    cluster.leader().consensus.remove_member(gone)
    eventually(lambda: cluster.nodes[gone].consensus.status().role is Role.REMOVED, what="removed")
    for address in cluster.peers.values():
        for hello in hellos(probe(address, STRANGER, 5)):
            reply = send_after_hello(address, hello, VOTE)
            assert reply is None or not reply.ok or hello.purpose == "probe", hello
    for node in cluster.nodes.values():
        assert node.consensus.call(lambda engine: engine.guests()) == frozenset()
    cluster.commit("after")


def test_a_node_that_waits_survives_callers_and_can_still_be_added(cluster: Cluster) -> None:
    newcomer = cluster.join("n4")
    eventually(lambda: newcomer.consensus._parts, what="it waits")
    address = newcomer.peer_address
    caller = Hello("raft", "caller", "f" * 32, "no cluster", "127.0.0.1:9", "")
    for _, payload in itertools.chain(absurd_messages(1), absurd_appends(1, 0)):
        reply = send_after_hello(address, caller, payload)
        assert reply is not None
        assert reply.ok, reply.text
    for hello in hellos(probe(address, STRANGER, 5)):
        send_after_hello(address, hello, VOTE)
    eventually(
        lambda: not newcomer.consensus.call(lambda engine: engine.guests()), what="they are gone"
    )

    def add() -> bool:
        # Terms that the callers made up cost the leader its term, once.
        with contextlib.suppress(NotLeaderError, MembershipBusyError):
            cluster.leader().consensus.add_member(address, lambda step: None)
            return True
        return False

    eventually(add, what="n4 is added")
    cluster.commit("after")
    eventually(lambda: newcomer.machine.words[-1:] == ["after"], what="n4 follows")


def test_a_cluster_is_formed_while_strangers_talk(tmp_path: Path) -> None:
    peers = dict(zip(("n1", "n2"), free_addresses(2), strict=True))
    first = Node(tmp_path, "n1", peers)
    eventually(lambda: _is_served(peers["n1"]), what="n1 answers")
    for hello in hellos(probe(peers["n1"], STRANGER, 5)):
        reply = send_after_hello(peers["n1"], hello, VOTE)
        assert reply is None or not reply.ok or hello.purpose == "probe", hello
    second = Node(tmp_path, "n2", peers)
    eventually(lambda: first.leads or second.leads, what="a leader")
    for node in (first, second):
        node.stop()
        assert node.faults == []


def _is_served(address: str) -> bool:
    with contextlib.suppress(ProbeError):
        return probe(address, STRANGER, 1).ok
    return False
