"""The history RPCs on a real cluster: all nodes agree, and slow readers do not block commits."""

import os
import threading

import grpc
import pytest
from statehouse_proto import routing
from statehouse_proto.services import HISTORY_SERVICE, STATE_SERVICE, methods
from statehouse_proto.v2 import common_pb2

from tests.helpers.waiting import TIMEOUT_S, eventually

STALE = common_pb2.CONSISTENCY_STALE
STATUS_CODE = grpc.StatusCode
STATE_METHODS, HISTORY_METHODS = methods(STATE_SERVICE), methods(HISTORY_SERVICE)


class RawClient:
    """A raw gRPC client that commits to the leader and reads from any node."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._client_id = os.urandom(16)
        self._sequence = 0
        self.addresses = [node.client_address for node in cluster.nodes]
        self._channels = {address: grpc.insecure_channel(address) for address in self.addresses}
        self.leader = self.find_leader()

    def find_leader(self):
        leader = eventually(self._cluster.leader, description="a leader")
        return self._cluster.node(leader).client_address

    def call(self, address, method, /, **fields):
        """Return the response, or the list of messages of a streaming call."""
        channel, request = self._channels[address], method.request(**fields).SerializeToString()
        options = {"timeout": TIMEOUT_S, "metadata": ((routing.HEADER, routing.LOCAL),)}
        if method.server_streaming:
            parts = channel.unary_stream(method.path)(request, **options)
            return [method.response.FromString(part) for part in parts]
        response = channel.unary_unary(method.path)(request, **options)
        return method.response.FromString(response)

    def stream(self, address, method, /, **fields):
        start = self._channels[address].unary_stream(
            method.path, response_deserializer=method.response.FromString
        )
        return start(method.request(**fields).SerializeToString())

    def error_of(self, address, method, /, **fields):
        """Return the call's error, or None if it succeeded."""
        try:
            self.call(address, method, **fields)
        except grpc.RpcError as error:
            return error
        return None

    def commit(self, *operations, **fields):
        self._sequence += 1
        op_id = {"client_id": self._client_id, "sequence": self._sequence}

        def attempt():
            try:
                return self.call(
                    self.leader,
                    STATE_METHODS["Commit"],
                    op_id=op_id,
                    operations=operations,
                    **fields,
                )
            except grpc.RpcError as error:
                # A stalled leader may have been replaced; the idempotency key makes the retry safe.
                if error.code() not in (STATUS_CODE.UNAVAILABLE, STATUS_CODE.FAILED_PRECONDITION):
                    raise
                self.leader = self.find_leader()

        return eventually(attempt, description="a commit")

    def close(self):
        for channel in self._channels.values():
            channel.close()


@pytest.fixture
def client(cluster):
    raw_client = RawClient(cluster)
    yield raw_client
    raw_client.close()


def write(agent_id, key, json, namespace="default"):
    location = {"namespace": namespace, "agent_id": agent_id, "key": key}
    return {**location, "value": {"json": json}}


def system_record(agent_id, **fields):
    return {"namespace": "default", "agent_id": agent_id, "system_change": fields}


def test_every_node_returns_the_same_verifiable_history(client, agent_id):
    fork_id = f"{agent_id}-fork"
    first = client.commit(write(agent_id, "k", b'{"x":1,"y":1}')).commit_ts
    cause = {"caused_by": [first], "run_id": agent_id}
    client.commit(write(agent_id, "k", b'{"x":1,"y":2}'), metadata=cause)
    client.commit(system_record(agent_id, label={"name": "then", "commit_ts": first}))
    client.commit(system_record(fork_id, fork={"parent_id": agent_id, "commit_ts": first}))
    client.commit(
        system_record("", cursor={"name": agent_id, "position": first, "agent_id": agent_id})
    )
    last = client.commit(write(fork_id, "k", b"3")).commit_ts
    agent = {"namespace": "default", "agent_id": agent_id, "consistency": STALE}
    requests = (
        (STATE_METHODS["Replay"], {**agent, "end": {"commit_ts": last}, "with_proof": True}),
        (STATE_METHODS["Replay"], {**agent, "agent_id": fork_id, "end": {"commit_ts": last}}),
        (STATE_METHODS["Replay"], {**agent, "run_id": agent_id, "end": {"commit_ts": last}}),
        (HISTORY_METHODS["Versions"], {**agent, "agent_id": fork_id, "key": "k"}),
        (HISTORY_METHODS["Blame"], {**agent, "fields": True, "at": {"commit_ts": last}}),
        (HISTORY_METHODS["Explain"], {**agent, "key": "k", "at": {"commit_ts": last}}),
        (HISTORY_METHODS["Diff"], {**agent, "a": {"label": "then"}, "other_agent_id": fork_id}),
        (HISTORY_METHODS["ListLabels"], agent),
        (HISTORY_METHODS["Lineage"], agent),
        (HISTORY_METHODS["Resolve"], {**agent, "at": {"label": "then"}}),
    )

    def responses_from(address):
        responses = [client.call(address, method, **fields) for method, fields in requests]
        messages = [message for response in responses for message in _as_list(response)]
        for message in messages:
            message.served_at = 0
        return messages

    for address in client.addresses:
        eventually(
            lambda address=address: (
                client.call(address, HISTORY_METHODS["Resolve"], consistency=STALE).served_at
                >= last
            ),
            description=f"{address} to catch up",
        )
        assert responses_from(address) == responses_from(client.leader)
        verified = client.call(address, HISTORY_METHODS["Verify"])[-1]
        assert verified.finished
        assert not verified.fault
        assert verified.events >= last


def _as_list(response):
    return response if isinstance(response, list) else [response]


def test_follower_redirects_to_the_leader_and_verifies_locally(client, agent_id):
    def followers_redirect():
        leader = client.find_leader()
        followers = [address for address in client.addresses if address != leader]
        for address in followers:
            error = client.error_of(
                address, HISTORY_METHODS["ListLabels"], namespace="default", agent_id=agent_id
            )
            assert error, "the node has become the leader"
            assert error.code() is STATUS_CODE.FAILED_PRECONDITION
            details = dict(error.trailing_metadata())["statehouse-error-bin"]
            assert common_pb2.ErrorDetails.FromString(details).leader.address == leader
        return followers

    for address in eventually(followers_redirect):
        assert client.call(address, HISTORY_METHODS["Verify"])[-1].finished


def test_watcher_on_any_node_receives_every_event_once_and_in_order(client, agent_id):
    agent = {"namespace": "default", "agent_id": agent_id, "follow": True}
    first = client.commit(write(agent_id, "k", b"0")).commit_ts
    streams = [
        client.stream(address, STATE_METHODS["Replay"], **agent, consistency=STALE)
        for address in client.addresses
    ]
    received, end_codes = [[] for _ in streams], []

    def read(stream, seen):
        try:
            for page in stream:
                seen += [event.commit_ts for event in page.events]
        except grpc.RpcError as error:
            end_codes.append(error.code())

    readers = [
        threading.Thread(target=read, args=arguments)
        for arguments in zip(streams, received, strict=True)
    ]
    for reader in readers:
        reader.start()
    commit_timestamps = [
        first,
        *(client.commit(write(agent_id, "k", b"%d" % n)).commit_ts for n in range(100)),
    ]
    for _ in range(10):
        # The event must arrive without a later commit to flush it.
        commit_timestamps.append(client.commit(write(agent_id, "k", b"0")).commit_ts)
        eventually(lambda: all(seen[-1:] == commit_timestamps[-1:] for seen in received))
    for stream in streams:
        stream.cancel()
    for reader in readers:
        reader.join(TIMEOUT_S)
    assert end_codes == [STATUS_CODE.CANCELLED] * len(streams)
    assert received == [commit_timestamps] * len(streams)


def test_stalled_reader_blocks_no_commit_and_misses_nothing(client, agent_id):
    agent = {"namespace": "default", "agent_id": agent_id, "consistency": STALE}
    stalled = client.stream(client.leader, STATE_METHODS["Replay"], **agent, follow=True)
    next(stalled)
    value = b'"%s"' % (b"x" * 200_000)
    commit_timestamps = [client.commit(write(agent_id, "k", value)).commit_ts for _ in range(60)]
    seen = []
    while len(seen) < len(commit_timestamps):
        seen += [event.commit_ts for event in next(stalled).events]
    assert seen == commit_timestamps
    stalled.cancel()
