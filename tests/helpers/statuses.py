"""Builds the statuses that the nodes of a healthy three-node cluster report."""

from dataclasses import replace

from statehouse._client.algorithms.problems import Survey
from statehouse.models.cluster import Member, NodeStatus

GIB = 2**30


def member(number, **fields):
    base = Member(f"n{number}", f"uuid-{number}", f"peer:{number}", f"host:{number}", True, True, 9)
    return replace(base, **{"level": 2, **fields})


MEMBERS = (member(1), member(2), member(3))


def node_status(peer, **fields):
    healthy = NodeStatus(
        address=peer.client_address,
        name=peer.name,
        node_uuid=peer.node_uuid,
        cluster_id="c-1",
        role="leader" if peer.name == "n1" else "follower",
        lifecycle="serving",
        term=1,
        leader_name="n1",
        leader_address="host:1",
        members=MEMBERS,
        log_first_index=1,
        log_last_index=9,
        commit_index=9,
        applied_index=9,
        commit_ts=0,
        committed_at=None,
        chain_head=bytes(32),
        version="0.5.0",
        git_sha="",
        level=2,
        failed_verification="",
        disk_free_bytes=20 * GIB,
        disk_reserve_bytes=GIB,
        write_rejection="",
        stalled_s=0.0,
        history_confirmed_age_s=1.0,
    )
    return replace(healthy, **fields)


def survey(all_nodes=(), **overrides):
    """Override fields by node name, or on `all_nodes`. `n2=None` makes n2 unreachable."""
    nodes = {
        peer.name: node_status(peer, **dict(all_nodes) | (overrides.get(peer.name) or {}))
        for peer in MEMBERS
    }
    down = [name for name, fields in overrides.items() if fields is None]
    errors = {nodes[name].address: "timed out" for name in down}
    return Survey(nodes["n1"], nodes | dict.fromkeys(down), errors)
