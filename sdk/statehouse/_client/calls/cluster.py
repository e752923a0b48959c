"""Reads the status of the cluster and changes its members."""

import time
from collections.abc import AsyncGenerator, Collection, Iterable
from contextlib import aclosing, suppress
from typing import Any, Final

from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import reads
from statehouse._client.session.retry import ATTEMPT_TIMEOUT_S
from statehouse._client.session.session import Session
from statehouse._client.transport import status_codes
from statehouse._client.transport.failure import FailedAttempt, without_url_advice
from statehouse._client.wire import decode, requests
from statehouse._shared.backup.erasure_export import ErasureExport, ErasureRecord, PolicyChange
from statehouse.errors import ConnectionError, ServerError, StatehouseError, UnavailableError
from statehouse.models.cluster import ClientLoad, Leader, Member, NodeStatus, StateCopy
from statehouse.models.state import datetime_of_us

HEALTH_WAIT_S: Final = 5.0
"""How long `health` waits while nodes respond but none is serving."""

HEALTH_PAUSE_S: Final = 0.1

_ERASURES_PER_CALL: Final = 2000


async def status(session: Session, address: str | None) -> NodeStatus:
    """Fetch the status of any node in this cluster, or of the given node in any cluster."""
    if address is not None:
        timeout_s = min(2 * ATTEMPT_TIMEOUT_S, session.timeout_s)
        return decode.status_of(await session.membership.status_of(address, timeout_s), address)

    async def attempt(
        node: str, _: object, request: Any, timeout_s: float, _deadline_s: float
    ) -> NodeStatus:
        return decode.status_of(await session.call("Status", request, node, timeout_s), node)

    node_status: NodeStatus = await session.unary(
        "Status", cluster.StatusRequest(), stale=True, attempt=attempt
    )
    if node_status.lifecycle != "serving":
        node_status = await _status_of_member(session) or node_status
    addresses = [member.client_address for member in node_status.members]
    session.nodes.learn_members(addresses, has_leader=bool(node_status.leader_name))
    return node_status


async def load(session: Session, address: str) -> list[ClientLoad]:
    """Fetch the rates of the calls that the given node receives."""
    timeout_s = min(2 * ATTEMPT_TIMEOUT_S, session.timeout_s)
    response = await session.call_node("GetLoad", address, cluster.GetLoadRequest(), timeout_s)
    return [decode.to_model(ClientLoad, client) for client in response.clients]


async def any_status(session: Session) -> cluster.StatusResponse:
    """Fetch any node's status, and learn the members and the leader from it."""

    async def attempt(address: str, *call: Any) -> cluster.StatusResponse:
        status: cluster.StatusResponse = await session.nodes.transport.call(address, *call)
        is_leader = status.role == cluster.ROLE_LEADER
        session.membership.learn_from(status)
        session.nodes.expect_leader(address if is_leader else status.leader_address)
        return status

    status: cluster.StatusResponse = await session.unary(
        "Status", cluster.StatusRequest(), stale=True, attempt=attempt
    )
    return status


async def epoch(session: Session) -> int:
    """Return the cluster's epoch, the first component of its fencing tokens.

    Only the leader's response is accepted, and it pins this client to that cluster. Another
    node may have no state yet, or be left over from the cluster before a restore.
    """

    async def attempt(address: str, *call: Any) -> cluster.StatusResponse:
        status: cluster.StatusResponse = await session.nodes.transport.call(address, *call)
        if status.role != cluster.ROLE_LEADER:
            raise status_codes.not_leader(address, status)
        return status

    if session.epoch is None:
        status = await session.unary("Status", cluster.StatusRequest(), attempt=attempt)
        session.epoch = status.epoch
    return session.epoch


async def status_of_only_cluster(session: Session) -> cluster.StatusResponse:
    """Fetch a node's status. Raises MixedClustersError if the addresses belong to two clusters."""
    response = await any_status(session)
    if response.cluster_id and not response.leader_name:
        # The node may be left over from a cluster that was recovered elsewhere.
        await session.unary("GetMany", state.GetManyRequest())
        response = await any_status(session)
    await session.membership.reject_mixed_clusters(response)
    return response


async def require_one_cluster(session: Session) -> None:
    """Make the check of `status_of_only_cluster` for a call that also works without a leader."""
    response = await any_status(session)
    if not response.leader_name:
        response = await _status_with_leader(session) or response
    if response.leader_name:
        await session.membership.reject_mixed_clusters(response)


async def _status_with_leader(session: Session) -> cluster.StatusResponse | None:
    """Fetch the status of a node that has a leader, asking each address once."""
    request = cluster.StatusRequest()
    for address in session.nodes.addresses():
        with suppress(StatehouseError):
            response: cluster.StatusResponse = await session.call_node(
                "Status", address, request, ATTEMPT_TIMEOUT_S
            )
            if response.leader_name:
                return response
    return None


async def _status_of_member(session: Session) -> NodeStatus | None:
    """Fetch the status of a serving node. Other nodes may have an outdated member list."""
    for address in session.nodes.addresses():
        with suppress(StatehouseError):
            node = await _node_status(session, address, ATTEMPT_TIMEOUT_S)
            if node.lifecycle == "serving":
                return node
    return None


async def health(session: Session) -> str:
    """Return "ok" if a node is serving and keeps up with a leader. Wait briefly for one."""
    deadline_s = time.monotonic() + min(HEALTH_WAIT_S, session.timeout_s)
    timeout_s = min(ATTEMPT_TIMEOUT_S, session.timeout_s)
    while True:
        reasons, responded = [], False
        for address in session.nodes.addresses():
            try:
                node = await _node_status(session, address, timeout_s)
            except UnavailableError as error:
                reasons.append(str(error))
                continue
            is_serving = node.lifecycle == "serving"
            if is_serving and node.leader_name and not node.problem:
                return "ok"
            responded = True
            leader = node.leader_name or "no leader: is a quorum of nodes running?"
            state = (
                f"not ready: {node.problem}"
                if is_serving and node.problem
                else f"{node.lifecycle} and reports {leader}"
            )
            reasons.append(f"{address} is {state}")
        if not responded:
            raise ConnectionError(_join_errors(reasons))
        if time.monotonic() >= deadline_s:
            raise ConnectionError(_join_errors([without_url_advice(text) for text in reasons]))
        await session.sleep(HEALTH_PAUSE_S)


def _join_errors(reasons: list[str]) -> str:
    """Join the nodes' errors, moving their advice to the end without duplicates."""
    parts = sorted((reason.partition("; ") for reason in reasons), key=lambda part: bool(part[2]))
    advice = dict.fromkeys(part[2] for part in parts if part[2])
    return "; ".join([part[0] for part in parts] + list(advice))


async def _node_status(session: Session, address: str, timeout_s: float) -> NodeStatus:
    response = await session.call_node("Status", address, cluster.StatusRequest(), timeout_s)
    return decode.status_of(response, address)


async def initialize(session: Session) -> None:
    """Ask any node to form the cluster, and wait until it has a leader."""
    await session.unary("Initialize", cluster.InitializeRequest(), stale=True)
    # Only a leader responds to this.
    await epoch(session)


async def add_member(session: Session, peer_address: str) -> AsyncGenerator[Iterable[Any], None]:
    """Add the node at this peer address, yielding progress until it is a voter."""
    await status_of_only_cluster(session)
    request = cluster.AddMemberRequest(peer_address=peer_address)
    retry = session.retry_state("AddMember")
    while True:
        address = await session.nodes.choose(retry, leader=True)
        started = False
        try:
            async with aclosing(session.stream("AddMember", address, request)) as messages:
                async for message in messages:
                    started = True
                    yield (decode.progress_of(message),)
            return
        except FailedAttempt as failure:
            session.nodes.note_failure(address, failure)
            if started and isinstance(failure.error, UnavailableError):
                raise UnavailableError(
                    "adding the member was interrupted and may still complete: check the cluster"
                    f" status ({failure.error})"
                ) from None
            if started:
                raise failure.error from None
            await session.pause_or_raise(retry, failure)


async def update_member(session: Session, peer_address: str) -> Member:
    """Record the new addresses of the member at this address, and return it."""
    await status_of_only_cluster(session)
    request = cluster.UpdateMemberRequest(peer_address=peer_address)
    member: Member = decode.from_wire((await reads.read_one(session, request)).member)
    return member


async def remove_member(session: Session, name: str) -> list[Member]:
    """Remove a member and return the remaining ones."""
    await status_of_only_cluster(session)
    request = cluster.RemoveMemberRequest(name=name)
    return list(decode.from_wire((await reads.read_one(session, request)).members))


async def transfer_leadership(session: Session, name: str | None) -> Leader:
    """Transfer leadership to the named member, or to the most up-to-date one."""
    await status_of_only_cluster(session)
    request = cluster.TransferLeadershipRequest(name=name or "")
    response = await reads.read_one(session, request)
    return Leader(response.leader_name, response.leader_address, response.term)


async def export_erasures(session: Session, after: int) -> ErasureExport:
    """Return the erasures after a commit, in pages so that each fits into the client's timeout."""
    erasures: list[ErasureRecord] = []
    changes: list[PolicyChange] = []
    start, has_changes = after, True
    while True:
        request = requests.build(
            history.ListErasuresRequest,
            after=start,
            limit=_ERASURES_PER_CALL,
            with_policy_changes=True,
        )
        responses = await session.collect(request)
        new_erasures = [_erasure_of(row) for response in responses for row in response.erasures]
        new_changes = [_change_of(row) for response in responses for row in response.policy_changes]
        erasures += new_erasures
        changes += new_changes
        last = responses[-1]
        has_changes &= last.has_policy_changes
        page: list[ErasureRecord | PolicyChange] = [*new_erasures, *new_changes]
        if len(page) < _ERASURES_PER_CALL:
            return ErasureExport(
                cluster_id=last.cluster_id,
                first_cluster_id=last.first_cluster_id,
                epoch=last.epoch,
                after=after,
                through=last.served_at,
                exported_at=datetime_of_us(last.exported_at_us),
                erasures=tuple(erasures),
                policy_changes=tuple(changes) if has_changes else None,
            )
        start = max(row.commit_ts for row in page)


def _change_of(row: history.PolicyChange) -> PolicyChange:
    return PolicyChange(row.commit_ts, row.epoch, row.namespace, row.key, row.value)


def _erasure_of(row: history.ErasureRecord) -> ErasureRecord:
    return ErasureRecord(
        commit_ts=row.commit_ts,
        committed_at=datetime_of_us(row.committed_at_us),
        namespace=row.namespace,
        agent=row.agent_id,
        key=row.key,
        prefix=row.prefix,
        removed=row.removed,
        reason=row.reason,
        login=row.login,
        actor=row.actor if row.login else "",
        erasable=tuple((pattern.name, pattern.exact) for pattern in row.erasable),
        covers_epoch=row.covers_epoch,
        covers_commit_ts=row.covers_commit_ts,
    )


async def commit_no_op(session: Session) -> int:
    """Commit an empty log entry and return its index."""
    await status_of_only_cluster(session)
    index: int = (await reads.read_one(session, cluster.CommitNoOpRequest())).index
    return index


async def copy_state(
    session: Session, address: str, known: Collection[bytes]
) -> AsyncGenerator[Iterable[StateCopy | bytes], None]:
    """Yield the manifest of a node's checkpoint, then the contents of its files in order.

    `known` has the fingerprints of SST files from an earlier backup, which are not sent again.
    """
    request = cluster.CopyStateRequest(known=known)
    try:
        route = await session.membership.route_to(address)
        async with aclosing(session.stream("CopyState", route, request)) as messages:
            async for message in messages:
                if message.HasField("copy"):
                    yield (decode.from_wire(message.copy),)
                elif message.data:
                    yield (message.data,)
    except FailedAttempt as failure:
        error = failure.error
        if failure.retry and isinstance(error, ServerError):
            # The connection broke in the middle of a message.
            error = UnavailableError(str(error))
        raise error from None
