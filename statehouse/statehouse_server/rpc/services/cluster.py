"""Implements statehouse.v2.ClusterService: status and membership."""

import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing

from statehouse_proto.v2 import cluster_pb2

from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.wire import cluster


class ClusterService:
    """The ClusterService handlers; `version` and `git_sha` identify this build."""

    def __init__(
        self,
        backend: Backend,
        pacer: Pacer,
        version: str,
        git_sha: str,
        fast_path: cluster_pb2.FastPath | None = None,
        shared_settings: Mapping[str, str] | None = None,
    ) -> None:
        self._backend = backend
        self._pacer = pacer
        self._version = version
        self._git_sha = git_sha
        self._fast_path = fast_path
        self._shared_settings = shared_settings or {}

    async def status(self, request: cluster_pb2.StatusRequest) -> cluster_pb2.StatusResponse:
        if request.purge_through:
            self._backend.request_purge(request.purge_through)
        response = cluster.status_to_wire(self._backend.status(), self._version, self._git_sha)
        response.problem = self._backend.health_problem()
        response.shared_settings.update(self._shared_settings)
        if self._fast_path is not None:
            response.fast_path.CopyFrom(self._fast_path)
        return response

    async def get_load(self, request: cluster_pb2.GetLoadRequest) -> cluster_pb2.GetLoadResponse:
        response = cluster_pb2.GetLoadResponse()
        for client, (reads, commits) in self._backend.counts.load.rates(time.monotonic()).items():
            response.clients.add(client=client, reads_per_s=reads, commits_per_s=commits)
        return response

    async def initialize(
        self, request: cluster_pb2.InitializeRequest
    ) -> cluster_pb2.InitializeResponse:
        await self._backend.initialize()
        return cluster_pb2.InitializeResponse()

    async def add_member(
        self, request: cluster_pb2.AddMemberRequest
    ) -> AsyncGenerator[cluster_pb2.AddMemberResponse, None]:
        async with aclosing(self._backend.add_member(request.peer_address)) as steps:
            async for step in steps:
                yield cluster.add_step_to_wire(step)

    async def update_member(
        self, request: cluster_pb2.UpdateMemberRequest
    ) -> cluster_pb2.UpdateMemberResponse:
        member = await self._backend.update_member(request.peer_address)
        return cluster_pb2.UpdateMemberResponse(member=cluster.member_to_wire(member))

    async def commit_no_op(
        self, request: cluster_pb2.CommitNoOpRequest
    ) -> cluster_pb2.CommitNoOpResponse:
        return cluster_pb2.CommitNoOpResponse(index=await self._backend.commit_no_op())

    async def remove_member(
        self, request: cluster_pb2.RemoveMemberRequest
    ) -> cluster_pb2.RemoveMemberResponse:
        remaining = await self._backend.remove_member(request.name)
        return cluster_pb2.RemoveMemberResponse(
            members=[cluster.member_to_wire(member) for member in remaining]
        )

    async def transfer_leadership(
        self, request: cluster_pb2.TransferLeadershipRequest
    ) -> cluster_pb2.TransferLeadershipResponse:
        leader = await self._backend.transfer(request.name)
        return cluster_pb2.TransferLeadershipResponse(
            leader_name=leader.name, leader_address=leader.address, term=leader.term
        )

    async def copy_state(
        self, request: cluster_pb2.CopyStateRequest
    ) -> AsyncGenerator[cluster_pb2.CopyStateResponse, None]:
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

    async def record_erasure_export(
        self, request: cluster_pb2.RecordErasureExportRequest
    ) -> cluster_pb2.RecordErasureExportResponse:
        self._backend.counts.record_erasure_export()
        return cluster_pb2.RecordErasureExportResponse()

    async def record_thread_expiry(
        self, request: cluster_pb2.RecordThreadExpiryRequest
    ) -> cluster_pb2.RecordThreadExpiryResponse:
        self._backend.counts.record_thread_expiry(request.namespace)
        return cluster_pb2.RecordThreadExpiryResponse()
