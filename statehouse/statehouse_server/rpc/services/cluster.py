"""Implements statehouse.v2.ClusterService: status and membership."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from statehouse_cluster import addresses
from statehouse_proto.v2 import cluster_pb2

from statehouse_server.core.codec import HASH_BYTES
from statehouse_server.core.errors import invalid_argument
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.wire import cluster

_MEMBER_NAME_CHARACTERS_MAX = 256


class ClusterService:
    """The ClusterService handlers; `version` and `git_sha` identify this build."""

    def __init__(self, backend: Backend, pacer: Pacer, version: str, git_sha: str) -> None:
        self._backend = backend
        self._pacer = pacer
        self._version = version
        self._git_sha = git_sha

    async def status(self, request: cluster_pb2.StatusRequest) -> cluster_pb2.StatusResponse:
        response = cluster.status_to_wire(self._backend.status(), self._version, self._git_sha)
        response.problem = self._backend.health_problem()
        return response

    async def initialize(
        self, request: cluster_pb2.InitializeRequest
    ) -> cluster_pb2.InitializeResponse:
        await self._backend.initialize()
        return cluster_pb2.InitializeResponse()

    async def add_member(
        self, request: cluster_pb2.AddMemberRequest
    ) -> AsyncGenerator[cluster_pb2.AddMemberResponse, None]:
        check_address("peer_address", request.peer_address)
        async with aclosing(self._backend.add_member(request.peer_address)) as steps:
            async for step in steps:
                yield cluster.add_step_to_wire(step)

    async def update_member(
        self, request: cluster_pb2.UpdateMemberRequest
    ) -> cluster_pb2.UpdateMemberResponse:
        check_address("peer_address", request.peer_address)
        member = await self._backend.update_member(request.peer_address)
        return cluster_pb2.UpdateMemberResponse(member=cluster.member_to_wire(member))

    async def commit_no_op(
        self, request: cluster_pb2.CommitNoOpRequest
    ) -> cluster_pb2.CommitNoOpResponse:
        return cluster_pb2.CommitNoOpResponse(index=await self._backend.commit_no_op())

    async def remove_member(
        self, request: cluster_pb2.RemoveMemberRequest
    ) -> cluster_pb2.RemoveMemberResponse:
        _check_member_name(request.name, required=True)
        remaining = await self._backend.remove_member(request.name)
        return cluster_pb2.RemoveMemberResponse(
            members=[cluster.member_to_wire(member) for member in remaining]
        )

    async def transfer_leadership(
        self, request: cluster_pb2.TransferLeadershipRequest
    ) -> cluster_pb2.TransferLeadershipResponse:
        _check_member_name(request.name, required=False)
        leader = await self._backend.transfer(request.name)
        return cluster_pb2.TransferLeadershipResponse(
            leader_name=leader.name, leader_address=leader.address, term=leader.term
        )

    async def copy_state(
        self, request: cluster_pb2.CopyStateRequest
    ) -> AsyncGenerator[cluster_pb2.CopyStateResponse, None]:
        if any(len(fingerprint) != HASH_BYTES for fingerprint in request.known):
            raise invalid_argument(f"known: each fingerprint must be {HASH_BYTES} bytes")
        time_slices = self._pacer.start()
        async with aclosing(self._backend.copy_state(frozenset(request.known))) as parts:
            async for part in parts:
                while not await time_slices.resume():
                    yield cluster_pb2.CopyStateResponse()
                message = cluster.copy_to_wire(part, self._backend.status())
                time_slices.pause()
                yield message

    async def record_backup(
        self, request: cluster_pb2.RecordBackupRequest
    ) -> cluster_pb2.RecordBackupResponse:
        self._backend.counts.record_backup()
        return cluster_pb2.RecordBackupResponse()


def check_address(field: str, address: str) -> None:
    """Validate the host:port syntax. Reachability is checked later, by connecting."""
    try:
        addresses.parse(address)
    except ValueError as error:
        raise invalid_argument(
            f"{field}: {str(error)[:200]}; give the address where the node listens for its peers"
        ) from None


def _check_member_name(name: str, *, required: bool) -> None:
    if required and not name:
        raise invalid_argument("name is empty; name the member, such as n2")
    if len(name) > _MEMBER_NAME_CHARACTERS_MAX or not name.isprintable():
        raise invalid_argument("name is too long or not printable")
