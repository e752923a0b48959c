"""The peer handshake, in which two nodes identify themselves on a new connection. No I/O.

The dialing side sends one `Hello` and the accepting side one `HelloReply`, each in a frame (see
wire.py). Both start with a magic number and the protocol version, so that a node of another version
can be distinguished from garbage. Later releases may append fields. `check_hello` produces the
reply, and `verify` checks it.
"""

import struct
from collections.abc import Iterable
from typing import Annotated, Final, Literal, TypeVar

import msgspec

from statehouse_cluster.disk.incarnation import BootHistory, LastSeen
from statehouse_cluster.interfaces import Member
from statehouse_cluster.network.wire import WireError

PROTOCOL_VERSION: Final = 4

HELLO_BYTES_MAX: Final = 64 * 1024
"""Maximum payload size of a frame that contains a hello or its reply."""

_HEADER: Final = struct.Struct("!4sBH")
_MAGIC: Final = b"SHPP"

# Printable ASCII only, because any of these may be written to a log or a terminal.
Name = Annotated[str, msgspec.Meta(pattern=r"\A([A-Za-z0-9][A-Za-z0-9._-]{0,62})?\Z")]
Id = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,64}\Z")]
Address = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,300}\Z")]
Text = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,2000}\Z")]
Word = Annotated[str, msgspec.Meta(pattern=r"\A[a-z-]{0,40}\Z")]
Purpose = Literal["raft", "reads", "snapshot", "probe"]
State = Literal["forming", "joining", "member", "removed"]
Code = Literal[
    "",
    "wrong-cluster",
    "wrong-name",
    "unknown-member",
    "wrong-uuid",
    "unconfirmed",
    "two-processes",
    "old-copy",
    "removed",
    "retired",
    "not-ready",
    "version",
    "outdated",
]

TRANSIENT_CODES: Final = frozenset({"unconfirmed", "not-ready"})
"""Rejection codes for conditions that normally clear within a second."""


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the dialing node and the purpose of the connection."""

    purpose: Purpose
    name: Name
    uuid: Id
    cluster_id: Id
    """Empty until the node belongs to a cluster."""
    peer_address: Address
    client_address: Address
    target_name: Name = ""
    """The node that the dialer expects; empty for any node."""
    snapshot_id: Id = ""
    boots: BootHistory = BootHistory()
    """The dialer's boot history. Empty in a probe, because only members may see boot IDs."""
    boot_to_verify: Id = ""
    """In a probe: a boot ID to verify, presented by a node that claimed to be the target."""
    level: int = 0
    """The highest feature level that the dialer's release supports; 0 if it reported none."""
    seen: LastSeen | None = None
    """In a probe: what the dialer last saw of the target's data directory."""
    client_listen: Address = ""
    """Where the dialer listens for clients. The host may be a wildcard."""


class HelloReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the accepting node, and accepts or rejects the connection."""

    ok: bool
    code: Word
    """A `Code`, possibly one added by a later release. Empty if and only if `ok`."""
    text: Text
    """The error message of a rejection."""
    name: Name
    uuid: Id
    cluster_id: Id
    """In state "forming" (bootstrap): the ID of the initial configuration it agreed to, if any."""
    peer_address: Address
    client_address: Address
    state: State
    members: tuple[Member, ...] = ()
    """In state "forming": the initial members, with empty UUIDs until it has agreed to them."""
    rejected_uuid: Id = ""
    """With "removed", "old-copy", or "outdated" for a committed feature level: the rejected UUID.
    Such a rejection stops a node, so the receiver first compares this with its own UUID."""
    owns_boot: bool = False
    """Whether `Hello.boot_to_verify` is this process's boot ID."""
    level: int = 0
    """The highest feature level that the accepting node's release supports; 0 if unreported."""


class ProtocolVersionError(WireError):
    """The peer uses a different protocol version."""

    def __init__(self, version: int) -> None:
        super().__init__(
            f"the peer uses protocol version {version}, but this node uses {PROTOCOL_VERSION}; "
            f"run releases with the same protocol version"
        )
        self.version = version


def encode_hello(hello: Hello) -> bytes:
    """Encode a hello. Raises WireError if it is too large."""
    return _encode(1, hello)


def decode_hello(payload: bytes) -> Hello:
    """Decode a hello. Raises ProtocolVersionError or another WireError."""
    return _decode(1, payload, _HELLO_DECODER)


def encode_reply(reply: HelloReply) -> bytes:
    """Encode a reply. Raises WireError if it is too large."""
    return _encode(2, reply)


def decode_reply(payload: bytes) -> HelloReply:
    """Decode a reply. Raises ProtocolVersionError or another WireError."""
    reply = _decode(2, payload, _REPLY_DECODER)
    if reply.ok != (reply.code == ""):
        raise WireError("a hello reply's `ok` flag contradicts its code")
    return reply


def accepted(me: Hello, state: State, members: tuple[Member, ...]) -> HelloReply:
    """Build the reply with which the node described by `me` accepts a connection."""
    location = me.cluster_id, me.peer_address, me.client_address
    return HelloReply(True, "", "", me.name, me.uuid, *location, state, members, level=me.level)


def rejected(me: HelloReply, code: Code, text: str, *, rejected_uuid: str = "") -> HelloReply:
    """Return a copy of `me` that rejects the connection."""
    return msgspec.structs.replace(me, ok=False, code=code, text=text, rejected_uuid=rejected_uuid)


def outdated(name: str, level: int, required: int) -> str:
    """Return the error message for a node that does not support the cluster's feature level."""
    return (
        f"the cluster has feature level {required}, but {name} supports at most {level}: upgrade "
        f"{name} to a newer release; its data is unchanged"
    )


def check_hello(hello: Hello, me: HelloReply, known: Iterable[Member] = ()) -> HelloReply:
    """Return this node's reply to a hello: `me`, or a rejection derived from it.

    Args:
        hello: The received hello.
        me: This node's accepting reply.
        known: The members and learners, which may open connections of any purpose. A joining
            node that knows none yet accepts any cluster.
    """
    if hello.target_name not in ("", me.name) or hello.name == me.name:
        text = f"this is node {me.name!r}, but {hello.name!r} expected {hello.target_name!r}"
        return rejected(me, "wrong-name", text)
    if hello.purpose == "probe":
        return me
    if me.state == "removed":
        # Not "removed": a dialer that mistook this for its own removal would stop permanently.
        return rejected(me, "retired", f"node {me.name!r} was itself removed from its cluster")
    if me.state == "forming" or not hello.cluster_id:
        bootstrapping = me.name if me.state == "forming" else hello.name
        return rejected(
            me, "not-ready", f"{bootstrapping!r} has no cluster yet; no action is needed"
        )
    if hello.cluster_id != me.cluster_id and not (me.state == "joining" and not me.cluster_id):
        text = (
            f"{me.name!r} belongs to cluster {me.cluster_id!r}, but {hello.name!r} does not. If "
            f"that cluster replaced its own, stop {hello.name}, move its data directory away, "
            "start it with --join and add it"
        )
        return rejected(me, "wrong-cluster", text)
    known = tuple(known)
    return me if me.state == "joining" and not known else _check_member(hello, me, known)


def _check_member(hello: Hello, me: HelloReply, known: tuple[Member, ...]) -> HelloReply:
    # One name can have two UUIDs: that of a removed member and that of its replacement.
    uuids = {member.uuid for member in known if member.name == hello.name}
    if not uuids:
        text = f"{hello.name!r} is not a member of cluster {me.cluster_id!r}; add it first"
        return rejected(me, "unknown-member", text)
    if hello.uuid not in uuids:
        text = (
            f"the data directory of {hello.name!r} is not the one registered in the cluster; "
            f"remove {hello.name}, start it with --join and an empty data directory, and add it"
        )
        return rejected(me, "wrong-uuid", text)
    return me


def verify(reply: HelloReply, name: str, uuid: str, cluster_id: str) -> HelloReply:
    """Check a reply on the dialing side. Return it, or a rejection if the wrong node replied.

    An empty `uuid` matches any.
    """
    if not reply.ok:
        return reply
    if reply.name != name:
        return rejected(reply, "wrong-name", f"node {reply.name!r} replied instead of {name!r}")
    if uuid and reply.uuid != uuid:
        text = f"the data directory of {name!r} is not the one registered in the cluster"
        return rejected(reply, "wrong-uuid", text)
    if reply.cluster_id not in ("", cluster_id):
        text = f"{name!r} belongs to another cluster, {reply.cluster_id!r}"
        return rejected(reply, "wrong-cluster", text)
    return reply


_T = TypeVar("_T", bound=msgspec.Struct)
_HELLO_DECODER: Final = msgspec.msgpack.Decoder(Hello)
_REPLY_DECODER: Final = msgspec.msgpack.Decoder(HelloReply)


def _encode(kind: int, message: msgspec.Struct) -> bytes:
    try:
        body = msgspec.msgpack.encode(message)
    except UnicodeEncodeError as error:
        raise WireError(f"a hello contains invalid Unicode: {error}") from error
    if len(body) > HELLO_BYTES_MAX - _HEADER.size:
        raise WireError(f"a hello of {len(body)} bytes exceeds the limit of {HELLO_BYTES_MAX}")
    return _HEADER.pack(_MAGIC, kind, PROTOCOL_VERSION) + body


def _decode(kind: int, payload: bytes, decoder: msgspec.msgpack.Decoder[_T]) -> _T:
    if len(payload) < _HEADER.size or len(payload) > HELLO_BYTES_MAX:
        raise WireError(f"invalid hello: {len(payload)} bytes")
    magic, actual_kind, version = _HEADER.unpack_from(payload)
    if magic != _MAGIC or actual_kind != kind:
        raise WireError("invalid hello: not the Statehouse peer protocol")
    if version != PROTOCOL_VERSION:
        raise ProtocolVersionError(version)
    try:
        return decoder.decode(payload[_HEADER.size :])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"a hello is malformed: {error}") from error
