"""Records the new addresses of a member that has moved. Runs on the caller's thread.

An operator must request this, because a node at an unknown address could also be a copy of a
member that is still running. Rollback detection verifies the data directory afterwards, as it does
after any restart.
"""

from statehouse_cluster.interfaces import Member, MembershipRejectedError
from statehouse_cluster.membership.learner import (
    Components,
    RaftThread,
    advertised_member,
    probe_node,
)
from statehouse_cluster.network.probe import ProbeError
from statehouse_cluster.raft.configuration import Change


def update_member(consensus: RaftThread, components: Components, peer_address: str) -> Member:
    """See `Consensus.update_member`."""
    try:
        reply = probe_node(components, peer_address)
    except ProbeError as error:
        raise MembershipRejectedError(
            f"cannot reach a node at {error}; nothing was changed: start the member at its new "
            "address first, and specify its peer address, not its client address"
        ) from error
    current = consensus.call(lambda raft: raft.configuration().get(reply.name))
    if current is None or current.uuid != reply.uuid:
        raise MembershipRejectedError(
            f"the node {reply.name} at {peer_address} does not have the data directory of a "
            "member; nothing was changed: use `cluster add` for a new node"
        )
    member = advertised_member(components, reply, peer_address)
    if _runs_elsewhere(components, current, member):
        raise MembershipRejectedError(
            f"{current.name} is still running at {current.peer_address}, so the node at "
            f"{peer_address} uses a copy of its data directory; nothing was changed: stop the copy"
        )
    consensus.change(Change.UPDATE, member)
    return member


def _runs_elsewhere(components: Components, current: Member, moved: Member) -> bool:
    try:
        reply = probe_node(components, current.peer_address)
    except ProbeError:
        return False
    # Both addresses may lead to the same process, as when a DNS name replaces an IP address.
    return reply.uuid == current.uuid and reply.peer_address != moved.peer_address
