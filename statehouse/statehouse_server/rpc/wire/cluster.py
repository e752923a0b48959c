"""Converts node and cluster status to messages."""

from statehouse_proto.v2 import cluster_pb2

from statehouse_server.core.codec import STORE_FORMAT
from statehouse_server.status import AddStep, CopyPart, MemberStatus, NodeStatus

_ROLES = {
    "leader": cluster_pb2.ROLE_LEADER,
    "follower": cluster_pb2.ROLE_FOLLOWER,
    "candidate": cluster_pb2.ROLE_CANDIDATE,
    "joiner": cluster_pb2.ROLE_JOINER,
    "removed": cluster_pb2.ROLE_REMOVED,
}

_PHASES = {
    "preparing": cluster_pb2.AddMemberResponse.PHASE_PREPARING,
    "snapshot": cluster_pb2.AddMemberResponse.PHASE_SNAPSHOT,
    "catching up": cluster_pb2.AddMemberResponse.PHASE_CATCHING_UP,
    "voting": cluster_pb2.AddMemberResponse.PHASE_VOTING,
}


def status_to_wire(status: NodeStatus, version: str, git_sha: str) -> cluster_pb2.StatusResponse:
    return cluster_pb2.StatusResponse(
        name=status.name,
        node_uuid=status.node_uuid,
        cluster_id=status.cluster_id,
        role=_ROLES[status.role],
        lifecycle=status.phase.value,
        term=status.term,
        leader_name="" if status.leader is None else status.leader.name,
        leader_address="" if status.leader is None else status.leader.address,
        members=[member_to_wire(member) for member in status.members],
        log_first_index=status.log_first_index,
        log_last_index=status.log_last_index,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        commit_ts=status.commit_ts,
        committed_at_us=status.committed_at_us,
        chain_head=status.chain_head,
        erased_through=status.erased_through,
        version=version,
        git_sha=git_sha,
        level=status.level,
        expiry_fault=status.expiry_fault,
        epoch=status.origin.epoch,
        restored_from=status.origin.cluster_id,
        restored_at=status.origin.commit_ts,
        certificate_issuer=status.certificate_issuer,
        certificate_ends_at_us=status.certificate_ends_at_us,
    )


def member_to_wire(member: MemberStatus) -> cluster_pb2.Member:
    return cluster_pb2.Member(
        name=member.name,
        node_uuid=member.node_uuid,
        peer_address=member.peer_address,
        client_address=member.client_address,
        voter=member.voter,
        connected=member.connected,
        match_index=member.match_index,
        problem=member.problem,
        level=member.level,
    )


def add_step_to_wire(step: AddStep) -> cluster_pb2.AddMemberResponse:
    return cluster_pb2.AddMemberResponse(
        phase=_PHASES[step.phase],
        bytes_sent=step.bytes_sent,
        bytes_total=step.bytes_total,
        entries_behind=step.entries_behind,
        member=member_to_wire(step.member),
    )


def copy_to_wire(part: CopyPart, status: NodeStatus) -> cluster_pb2.CopyStateResponse:
    """Convert one part of a checkpoint stream."""
    if part is None:
        return cluster_pb2.CopyStateResponse()
    if isinstance(part, bytes):
        return cluster_pb2.CopyStateResponse(data=part)
    copy = cluster_pb2.StateCopy(
        cluster_id=status.cluster_id,
        node_name=status.name,
        node_uuid=status.node_uuid,
        commit_ts=part.commit_ts,
        committed_at_us=part.committed_at_us,
        chain_head=part.chain_head,
        store_format=STORE_FORMAT,
        level=part.level,
        files=[
            cluster_pb2.StateFile(
                name=file.name, size_bytes=file.size_bytes, fingerprint=file.fingerprint
            )
            for file in part.files
        ],
    )
    return cluster_pb2.CopyStateResponse(copy=copy)
