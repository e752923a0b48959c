"""Keeps the list of members current, and finds a route to one particular member."""

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from statehouse_proto import members
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse._client.session.methods import TRAITS
from statehouse._client.session.nodes import Nodes
from statehouse._client.transport import routes
from statehouse._client.transport.channel import CONNECT_TIMEOUT_S, advertised_address
from statehouse._client.transport.deadline import Deadline
from statehouse._client.transport.failure import FailedAttempt
from statehouse.errors import MixedClustersError, StatehouseError

MEMBERS_TIMEOUT_S: Final = 0.5

PROBE_SLACK_S: Final = 0.02
"""A client that relies on forwarding waits two round trips and this long for the leader's own
address to respond. gRPC keeps connecting in the background, so a later probe finds it connected.
"""


class Membership:
    """Asks the nodes who they are, and tells `Nodes`."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    async def refresh(self, address: str) -> None:
        """Refresh an outdated member list from a node that has just responded."""
        now_s = time.monotonic()
        is_due, should_probe = self._nodes.begin_refresh(now_s)
        if not is_due or (not should_probe and self._has_same_members(address)):
            return
        try:
            status = await self._ask(address, MEMBERS_TIMEOUT_S)
        except FailedAttempt:
            return
        self.learn_from(status)
        if should_probe and status.leader_address:
            round_trip_s = time.monotonic() - now_s
            await self._probe_leader(status.leader_address, 2 * round_trip_s + PROBE_SLACK_S)

    def _ask(self, address: str, timeout_s: float) -> Awaitable[cluster.StatusResponse]:
        spec = TRAITS["Status"].spec
        return self._nodes.transport.call(address, spec, cluster.StatusRequest(), timeout_s)

    def _has_same_members(self, address: str) -> bool:
        """Return whether the node's replies show that this client's member list is current."""
        transport = self._nodes.transport
        checksum = transport.has_exchange and transport.take_members_checksum(address)
        return bool(checksum) and checksum == members.checksum(self._nodes.endpoints.members)

    async def _probe_leader(self, address: str, timeout_s: float) -> None:
        """Stop relying on forwarding if the leader responds at its own address."""
        with suppress(FailedAttempt):
            status = await self._ask(address, timeout_s)
            if status.role == cluster.ROLE_LEADER:
                self._nodes.reached_leader(address)

    async def refresh_unless_current(self, address: str, response: Any) -> None:
        """Refresh the member list, unless a stream's message shows that it is current."""
        checksum = getattr(response, "members_checksum", 0)
        if not checksum or checksum != members.checksum(self._nodes.endpoints.members):
            await self.refresh(address)

    def learn_from(self, status: cluster.StatusResponse) -> None:
        addresses = [member.client_address for member in status.members]
        self._nodes.learn_members(addresses, has_leader=bool(status.leader_name))

    async def status_of(self, address: str, timeout_s: float) -> cluster.StatusResponse:
        """Fetch the given node's status, even if it belongs to another cluster."""
        try:
            return (await self._locate(address, timeout_s))[1]
        except FailedAttempt as failure:
            raise failure.error from None

    async def route_to(self, address: str) -> str:
        """Return the route for calls that this node must serve. Raises FailedAttempt."""
        if address not in self._nodes.endpoints.members:
            return address
        return (await self._locate(address, 2 * CONNECT_TIMEOUT_S))[0]

    async def _locate(self, address: str, timeout_s: float) -> tuple[str, cluster.StatusResponse]:
        """Return a route to the node and its status. Another node may forward to a member."""
        endpoints = self._nodes.endpoints
        if address not in endpoints.members:
            return address, await self._status_at(address, timeout_s)
        is_confirmed = endpoints.is_confirmed(address)
        if not (is_confirmed or endpoints.is_forwarding):
            with suppress(FailedAttempt):
                status = await self._status_at(address, min(timeout_s, MEMBERS_TIMEOUT_S))
                if self._is_member_at(address, status):
                    self._nodes.note_success(address, as_leader=False)
                    return address, status
        if not is_confirmed and (located := await self._locate_via_gateway(address, timeout_s)):
            return located
        status = await self._status_at(address, timeout_s)
        if is_confirmed and not self._is_member_at(address, status):
            # A balancer or a tunnel may have the address that a member advertises.
            return await self._locate_via_gateway(address, timeout_s) or (address, status)
        return address, status

    async def _locate_via_gateway(
        self, address: str, timeout_s: float
    ) -> tuple[str, cluster.StatusResponse] | None:
        route = routes.to_member(address, self._nodes.gateway())
        with suppress(FailedAttempt):
            status = await self._status_at(route, timeout_s)
            if self._is_member_at(address, status):
                self._nodes.note_unreachable(address)
                return route, status
        self._nodes.transport.redial(route)
        return None

    async def _status_at(self, route: str, timeout_s: float) -> cluster.StatusResponse:
        fetch = partial(self._nodes.transport.status, route)
        status: cluster.StatusResponse = await despite_stalls(fetch, timeout_s)
        return status

    def _is_member_at(self, address: str, status: cluster.StatusResponse) -> bool:
        is_same_cluster = status.cluster_id == self._nodes.transport.cluster_id
        return is_same_cluster and advertised_address(status) == address

    async def reject_mixed_clusters(self, status: cluster.StatusResponse) -> None:
        """Raise MixedClustersError if a configured address belongs to another writable cluster.

        Only addresses that are not connected members are probed; a recovered cluster may still list
        the addresses of lost members. Unreachable nodes are ignored. Afterwards, this client is
        permanently pinned to the cluster.
        """
        connected = {
            member.client_address
            for member in status.members
            if member.connected or member.name == status.name
        }
        configured = self._nodes.endpoints.configured
        non_members = [address for address in configured if address not in connected]
        self._nodes.transport.is_cluster_pinned = True
        if not status.cluster_id or len(configured) == 1:
            return
        for address in non_members:
            try:
                other = await self.status_of(address, MEMBERS_TIMEOUT_S / len(non_members))
            except StatehouseError:
                continue
            # A node without a leader, such as one left over from a lost cluster, accepts no writes.
            if other.leader_name and other.cluster_id not in ("", status.cluster_id):
                raise MixedClustersError(
                    f"{address} belongs to cluster {other.cluster_id}, {status.leader_address} to "
                    f"{status.cluster_id}, and both accept writes: remove one of them from "
                    "STATEHOUSE_URL, or stop the one that was replaced"
                )


async def despite_stalls(read: Callable[[float], Awaitable[Any]], timeout_s: float) -> Any:
    """Make one attempt of `read(timeout_s)`, not counting those during which the client stalled."""
    deadline = Deadline(time.monotonic(), timeout_s)
    while True:
        try:
            return await read(timeout_s)
        except FailedAttempt as failure:
            now_s = time.monotonic()
            if not (failure.retry and deadline.extend_if_stalled(now_s)):
                raise
            timeout_s = deadline.time_left_s(now_s)
