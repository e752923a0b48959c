"""An in-process node with a real store and gRPC server on top of a fake consensus.

`serving` yields a `ServedNode`, which makes calls by service and method name and exposes the node
and its consensus. Everything runs on one event loop, which `run` starts with a timeout.
"""

import asyncio
import sys
import threading
import time
from contextlib import asynccontextmanager
from unittest.mock import patch

import grpc
from statehouse_cluster.settings import ClusterSettings
from statehouse_proto import routing
from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    V1_SERVICE,
    methods,
)
from statehouse_proto.v2 import common_pb2
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.core.model import Submission
from statehouse_server.node.disk import NodeFiles
from statehouse_server.node.node import Node
from statehouse_server.rpc.server import RpcServer
from statehouse_server.rpc.wire.status_codes import DETAILS_KEY

from tests.helpers.fake_consensus import FakeConsensus
from tests.helpers.waiting import TIMEOUT_S

SERVICES = {
    "v1": V1_SERVICE,
    "state": STATE_SERVICE,
    "history": HISTORY_SERVICE,
    "cluster": CLUSTER_SERVICE,
    "access": ACCESS_SERVICE,
}
CLIENT = b"client-of-a-test"


def run(scenario, *arguments):
    """Run an async scenario with a timeout."""

    async def run_with_timeout():
        async with asyncio.timeout(TIMEOUT_S):
            await scenario(*arguments)

    asyncio.run(run_with_timeout())


class CallError(Exception):
    """A failed call: its status code, message and error details, if any."""

    def __init__(self, error):
        super().__init__(f"{error.code()} {error.details()}")
        self.code = error.code()
        self.text = error.details()
        details = dict(error.trailing_metadata() or ()).get(DETAILS_KEY)
        self.details = None if details is None else common_pb2.ErrorDetails.FromString(details)

    @property
    def reason(self):
        return None if self.details is None else common_pb2.Reason.Name(self.details.reason)


class ServedNode:
    """A node and a raw gRPC client connected to it."""

    def __init__(self, node, server, consensus, port):
        self.node = node
        self.server = server
        self.consensus = consensus
        self.address = f"127.0.0.1:{port}"
        self.channel = grpc.aio.insecure_channel(self.address)
        self.metadata = ((routing.HEADER, routing.LOCAL),)
        """The headers of each call. By default, the node does not forward it."""
        self._sequence = 0

    async def call(self, service, name, /, timeout=TIMEOUT_S, **fields):
        """Return the response of a unary call, or the list of messages of a streaming call."""
        method = methods(SERVICES[service])[name]
        return await self.send(service, name, method.request(**fields).SerializeToString(), timeout)

    async def send(self, service, name, payload, timeout=TIMEOUT_S):
        """Like `call`, but with a serialized request."""
        method = methods(SERVICES[service])[name]
        options = {"timeout": timeout, "metadata": self.metadata}
        try:
            if method.server_streaming:
                stream = self.channel.unary_stream(method.path)
                replies = [reply async for reply in stream(payload, **options)]
                return [method.response.FromString(reply) for reply in replies]
            reply = await self.channel.unary_unary(method.path)(payload, **options)
            return method.response.FromString(reply)
        except grpc.aio.AioRpcError as error:
            raise CallError(error) from None

    def stream(self, service, name, /, **fields):
        """Start a streaming call."""
        method = methods(SERVICES[service])[name]
        start = self.channel.unary_stream(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.response.FromString,
        )
        return start(method.request(**fields), metadata=self.metadata)

    def trusting_the_date(self):
        """Within this block, a trimming step counts ages up to now, even if the clock has jumped.

        The node's own worker still waits after a jump, so the test alone decides when to trim.
        """
        return patch.object(self.node.clock, "trusted_us", lambda: sys.maxsize)

    async def trim_step(self):
        with self.trusting_the_date():
            await self.node.commit(Submission(0, 0, b"", trims=True))

    async def expect_error(self, service, name, /, **fields):
        """Return the error of a call that must fail."""
        try:
            response = await self.call(service, name, **fields)
        except CallError as error:
            return error
        raise AssertionError(f"{name} unexpectedly returned {response}")

    async def commit(self, *operations, sequence=None, **fields):
        """Commit through the v2 API.

        Each operation is a tuple (agent, key, JSON text or None), or a dict built by the functions
        below.
        """
        if sequence is None:
            self._sequence += 1
            sequence = self._sequence
        return await self.call(
            "state",
            "Commit",
            op_id={"client_id": CLIENT, "sequence": sequence},
            operations=[
                spec if isinstance(spec, dict) else operation(*spec) for spec in operations
            ],
            **fields,
        )


def operation(agent_id, key, text, namespace="ns"):
    """Build a write of JSON text or bytes, or a delete if `text` is None."""
    fields = {"namespace": namespace, "agent_id": agent_id, "key": key}
    if isinstance(text, bytes):
        fields["value"] = {"raw": text}
    elif text is not None:
        fields["value"] = {"json": text.encode()}
    return fields


def label(agent_id, name, commit_ts, **fields):
    """Build an operation that sets a label, or deletes it if commit_ts is 0."""
    return _system_operation(agent_id, {"label": {"name": name, "commit_ts": commit_ts}, **fields})


def fork(agent_id, parent_id, commit_ts):
    """Build an operation that forks an agent from its parent at commit_ts."""
    return _system_operation(agent_id, {"fork": {"parent_id": parent_id, "commit_ts": commit_ts}})


def lease(agent_id, name, holder="", ttl_us=0, **fields):
    """Build an operation that acquires a lease, or releases it if there is no TTL."""
    return _system_operation(
        agent_id, {"lease": {"name": name, "holder": holder, "ttl_us": ttl_us, **fields}}
    )


def rule(agent_prefix="", **rule):
    """Build an operation that sets a retention rule."""
    return _system_operation("", {"rule": {"agent_prefix": agent_prefix, **rule}})


def cursor(name, position=0, *, if_version=None, **cursor):
    """Build an operation that saves a cursor's position."""
    system_record = {"cursor": {"name": name, "position": position, **cursor}}
    if if_version is not None:
        system_record |= {"if_version": if_version, "if_version_given": True}
    return _system_operation("", system_record)


def _system_operation(agent_id, system_record):
    return {"namespace": "ns", "agent_id": agent_id, "system_change": system_record}


def _now_us():
    return time.time_ns() // 1000


def _stop_purging(node):
    """A real node's purge ends with its process. Here it would keep the database open."""
    for task in node._work:
        if task.get_coro().__qualname__ in ("PurgeWorker.run", "BlockingCursors.run"):
            task.cancel()
    for thread in threading.enumerate():
        if thread.name in ("purge", "cursors"):
            thread.join()


@asynccontextmanager
async def serving(directory, now_us=_now_us, certificates=None, port=0, connections_max=None):
    """Yield a node that leads a single-node cluster. With certificates, it requires mutual TLS."""
    files = NodeFiles(directory / "data", "n1", now_us=now_us)
    server = RpcServer(certificates, connections_max)
    port = server.bind("127.0.0.1", port)
    server.bind_fast_path("127.0.0.1", 0)
    settings = ClusterSettings(
        name="n1",
        directory=files.directory,
        client_address=f"127.0.0.1:{port}",
        level=FEATURE_LEVEL,
    )
    faults = []
    node = Node(settings, files.store, consensus=FakeConsensus, on_fatal=faults.append)
    served = ServedNode(node, server, FakeConsensus.last, port)
    served.files = files
    await server.start(node, "1.2.3", "abc", now_us=node.clock.now_us)
    node.start()
    while not node.is_leader():
        await asyncio.sleep(0)
    try:
        yield served
    finally:
        await served.channel.close()
        await server.stop(0)
        _stop_purging(node)
        files.close()
    assert not faults


async def drain(stream):
    """Read a stream until it raises its final error."""
    while True:
        await stream.read()
