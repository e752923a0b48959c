"""A plain gRPC client with a user's token, which can misbehave in ways that the SDK cannot."""

import os
from itertools import count

import grpc
from statehouse_proto.services import STATE_SERVICE, methods
from statehouse_proto.v2 import common_pb2

from tests.helpers.waiting import TIMEOUT_S


class Tenant:
    """One connection. `credentials` is the contents of a credentials file."""

    def __init__(self, address, credentials):
        tls = grpc.ssl_channel_credentials(credentials["ca"].encode())
        # Its own connection, with a small flow control window.
        options = ("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)
        self._channel = grpc.secure_channel(address, tls, options)
        self._headers = (("authorization", f"Bearer {credentials['token']}"),)
        self._client_id, self._sequences = os.urandom(16), count(1)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._channel.close()

    def start(self, name, service=STATE_SERVICE, **fields):
        """Start a call. Returns a future, or an iterator that reads only when it is advanced."""
        method = methods(service)[name]
        codecs = method.path, method.request.SerializeToString, method.response.FromString
        if method.server_streaming:
            start = self._channel.unary_stream(*codecs)
        else:
            start = self._channel.unary_unary(*codecs).future
        return start(method.request(**fields), metadata=self._headers, timeout=TIMEOUT_S)

    def commit(self, *operations, **op_id):
        """Start a commit, by default with the next idempotency key. Returns a future."""
        op_id = op_id or {"client_id": self._client_id, "sequence": next(self._sequences)}
        return self.start("Commit", op_id=op_id, operations=operations)


def put(namespace, key, ttl_s=0.0):
    names = {"namespace": namespace, "agent_id": "a", "key": key}
    return {**names, "value": {"json": b"1"}, "ttl_us": int(ttl_s * 1e6)}


def acquire(namespace, name):
    lease = {"name": name, "holder": "h", "ttl_us": 86_400 * 10**6}
    return {"namespace": namespace, "agent_id": "a", "system_change": {"lease": lease}}


def rejection(error):
    """Return an RpcError's exceeded limit, falling back to its reason and then its gRPC code."""
    encoded = dict(error.trailing_metadata() or ()).get("statehouse-error-bin")
    if encoded is None:
        return error.code().name
    details = common_pb2.ErrorDetails.FromString(encoded)
    return details.limit.name or common_pb2.Reason.Name(details.reason)
