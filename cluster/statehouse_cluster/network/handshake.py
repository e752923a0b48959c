"""The handshake: how two nodes introduce themselves before a connection means anything; pure.

A connection opens with one `Hello` of the side that dialed and one `HelloReply` of the side that
accepted, each in a frame of wire.py. Both begin with a mark and the protocol version, which tells a
node of another version from garbage. Later releases may add fields at the end. `judge` answers a
hello, `verify` checks the answer. It must not know sockets, disks or Raft.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Annotated, Literal, TypeVar

import msgspec

from statehouse_cluster.disk.incarnation import Boots, LastSeen
from statehouse_cluster.interfaces import LEVEL_MIN, Member
from statehouse_cluster.network.wire import WireError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Final


PROTOCOL_VERSION: Final = 3

HELLO_BYTES_MAX: Final = 64 * 1024
"""Bytes of the payload of a frame that holds a hello or its reply."""

_HEAD: Final = struct.Struct("!4sBH")
_MAGIC: Final = b"SHPP"

# Printable ASCII only: all of it may end in a log or on a terminal.
Name = Annotated[str, msgspec.Meta(pattern=r"\A([A-Za-z0-9][A-Za-z0-9._-]{0,62})?\Z")]
Id = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,64}\Z")]
Address = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,300}\Z")]
Text = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]{0,2000}\Z")]
Word = Annotated[str, msgspec.Meta(pattern=r"\A[a-z-]{0,40}\Z")]
Purpose = Literal["raft", "snapshot", "probe"]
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

PASSING: Final = frozenset({"unconfirmed", "not-ready"})
"""Refusals that normally end by themselves within a second."""


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who dials, and what for."""

    purpose: Purpose
    name: Name
    uuid: Id
    cluster_id: Id
    """Empty while the node belongs to none."""
    peer_address: Address
    client_address: Address
    target_name: Name = ""
    """The node that the dialer wants to reach; empty: whichever listens there."""
    snapshot_id: Id = ""
    boots: Boots = Boots()
    """The starts of the dialer's disk. Empty in a probe: only members get to see them."""
    boot_asked: Id = ""
    """In a probe: the boot id that somebody showed who claims to be the node that is probed."""
    level: int = LEVEL_MIN
    """The highest feature level that the dialer's program knows."""
    seen: LastSeen | None = None
    """In a probe: what the dialer remembers of the disk of the node that is probed."""


class HelloReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who accepted, what it knows, and whether it takes the connection."""

    ok: bool
    code: Word
    """A `Code`, or one of a later release; empty if and only if `ok`."""
    text: Text
    """The refusal in words."""
    name: Name
    uuid: Id
    cluster_id: Id
    """In state "forming": of the first configuration it has bound itself to, else empty."""
    peer_address: Address
    client_address: Address
    state: State
    members: tuple[Member, ...] = ()
    """In state "forming": the nodes it was listed with, those not met without uuid."""
    refused_uuid: Id = ""
    """With codes "removed" and "old-copy": the disk that may not take part any more. That ends a
    node for ever, so the node compares it with its own."""
    owns_boot: bool = False
    """Whether `Hello.boot_asked` is the boot id of this very process."""
    level: int = LEVEL_MIN
    """The highest feature level that its program knows."""


class ProtocolVersionError(WireError):
    """A hello or reply of another protocol version."""

    def __init__(self, version: int) -> None:
        super().__init__(
            f"the other side speaks peer protocol version {version}, this node {PROTOCOL_VERSION}; "
            "run releases that share a version"
        )
        self.version = version


def encode_hello(hello: Hello) -> bytes:
    """The payload of a hello; WireError if it is too large."""
    return _encode(1, hello)


def decode_hello(payload: bytes) -> Hello:
    """The hello in a payload; ProtocolVersionError or another WireError."""
    return _decode(1, payload, _HELLO)


def encode_reply(reply: HelloReply) -> bytes:
    """The payload of a reply; WireError if it is too large."""
    return _encode(2, reply)


def decode_reply(payload: bytes) -> HelloReply:
    """The reply in a payload; ProtocolVersionError or another WireError."""
    reply = _decode(2, payload, _REPLY)
    if reply.ok != (reply.code == ""):
        raise WireError("a hello reply says both yes and no")
    return reply


def accepted(me: Hello, state: State, members: tuple[Member, ...]) -> HelloReply:
    """The reply of a node that takes the connection; `me` is what it says of itself."""
    place = me.cluster_id, me.peer_address, me.client_address
    return HelloReply(True, "", "", me.name, me.uuid, *place, state, members, level=me.level)


def refused(me: HelloReply, code: Code, text: str, *, refused_uuid: str = "") -> HelloReply:
    """`me` with a refusal."""
    return msgspec.structs.replace(me, ok=False, code=code, text=text, refused_uuid=refused_uuid)


def outdated(name: str, known: int, required: int) -> str:
    """Why a node cannot take part in a cluster with a later feature level, in words."""
    return (
        f"the cluster has feature level {required}, and the program of {name} knows {known} at "
        f"most: run a newer release on {name}; its data is as it was"
    )


def judge(hello: Hello, me: HelloReply, known: Iterable[Member] = ()) -> HelloReply:
    """The answer of a node to a hello: `me`, or `me` with a refusal.

    `me` describes the node (ok, no code). `known` may speak Raft to it and fetch from it: its
    members and those it is about to add. A joiner that knows no members yet accepts any cluster.
    """
    if hello.target_name not in ("", me.name) or hello.name == me.name:
        text = f"this is node {me.name!r}; {hello.name!r} looked for {hello.target_name!r} here"
        return refused(me, "wrong-name", text)
    if hello.purpose == "probe":
        return me
    if me.state == "removed":
        # The removal of this node: a caller that took it for its own would end for ever.
        return refused(me, "retired", f"node {me.name!r} was itself removed from its cluster")
    if me.state == "forming" or not hello.cluster_id:
        who = me.name if me.state == "forming" else hello.name
        return refused(me, "not-ready", f"{who!r} has no cluster yet; nothing to do but wait")
    if hello.cluster_id != me.cluster_id and not (me.state == "joining" and not me.cluster_id):
        text = (
            f"{me.name!r} is of cluster {me.cluster_id!r}, {hello.name!r} is not: if that cluster "
            f"took the place of its own, stop {hello.name}, put its data directory aside, start it "
            "with --join and add it"
        )
        return refused(me, "wrong-cluster", text)
    known = tuple(known)
    return me if me.state == "joining" and not known else _judge_member(hello, me, known)


def _judge_member(hello: Hello, me: HelloReply, known: tuple[Member, ...]) -> HelloReply:
    # A name may be known with the disk of a removed member, and with that of its successor.
    uuids = {member.uuid for member in known if member.name == hello.name}
    if not uuids:
        text = f"{hello.name!r} is no member of the cluster {me.cluster_id!r}; add it first"
        return refused(me, "unknown-member", text)
    if hello.uuid not in uuids:
        text = (
            f"the disk of {hello.name!r} is not the one its cluster knows; remove {hello.name}, "
            "then start it with --join and an empty data directory and add it"
        )
        return refused(me, "wrong-uuid", text)
    return me


def verify(reply: HelloReply, name: str, uuid: str, cluster_id: str) -> HelloReply:
    """The reply as the side that dialed takes it: a refusal of its own if another node answered.

    An empty `uuid` is not checked.
    """
    if not reply.ok:
        return reply
    if reply.name != name:
        return refused(reply, "wrong-name", f"node {reply.name!r} answered instead of {name!r}")
    if uuid and reply.uuid != uuid:
        text = f"{name!r} answered with a disk that is not the one its cluster knows"
        return refused(reply, "wrong-uuid", text)
    if reply.cluster_id not in ("", cluster_id):
        text = f"{name!r} is of another cluster, {reply.cluster_id!r}"
        return refused(reply, "wrong-cluster", text)
    return reply


_T = TypeVar("_T", bound=msgspec.Struct)
_HELLO: Final = msgspec.msgpack.Decoder(Hello)
_REPLY: Final = msgspec.msgpack.Decoder(HelloReply)


def _encode(kind: int, message: msgspec.Struct) -> bytes:
    try:
        body = msgspec.msgpack.encode(message)
    except UnicodeEncodeError as error:
        raise WireError(f"a hello holds text that is no Unicode: {error}") from error
    if len(body) > HELLO_BYTES_MAX - _HEAD.size:
        raise WireError(f"a hello of {len(body)} bytes is over {HELLO_BYTES_MAX=}")
    return _HEAD.pack(_MAGIC, kind, PROTOCOL_VERSION) + body


def _decode(kind: int, payload: bytes, decoder: msgspec.msgpack.Decoder[_T]) -> _T:
    if len(payload) < _HEAD.size or len(payload) > HELLO_BYTES_MAX:
        raise WireError(f"{len(payload)} bytes are no hello")
    magic, kind_sent, version = _HEAD.unpack_from(payload)
    if magic != _MAGIC or kind_sent != kind:
        raise WireError("what came first is no hello of this protocol")
    if version != PROTOCOL_VERSION:
        raise ProtocolVersionError(version)
    try:
        return decoder.decode(payload[_HEAD.size :])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"a hello is malformed: {error}") from error
