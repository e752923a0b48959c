"""One message of each kind that nodes send each other. Every field has a different value."""

from statehouse_cluster.disk.incarnation import BootHistory, LastSeen
from statehouse_cluster.interfaces import Member
from statehouse_cluster.network import handshake, wire
from statehouse_cluster.snapshots import messages as snapshots

_SNAPSHOT_ID = "7-2-0123abcd"


def _raft_messages():
    for schema in wire.SCHEMAS:
        fields = {name: number for number, name in enumerate(sorted(schema.fields), 10)}
        fields |= {name: number % 2 == 0 for number, name in enumerate(sorted(schema.flags))}
        if schema.has_snapshot_id:
            fields["snapshot_id"] = _SNAPSHOT_ID
        yield {"type": schema.type, "x_term": 2, **fields}
    yield {
        "type": "append_entries",
        "x_term": 2,
        "term": 3,
        "commit_index": 4,
        "x_round": 5,
        "prevLogIdx": 6,
        "prevLogTerm": 1,
        "entries": [(b"\x01", 7, 2)],
    }


def samples():
    """Return each message by its name, with the functions that encode and decode its frame."""
    node = {"name": "n1", "uuid": "u", "cluster_id": "c", "level": 1}
    node |= {"peer_address": "localhost:1", "client_address": "localhost:2"}
    hello = handshake.Hello(
        purpose="raft",
        target_name="n2",
        snapshot_id=_SNAPSHOT_ID,
        boots=BootHistory(count=2, ids=("a", "b"), term=3, last_index=4),
        boot_to_verify="v",
        seen=LastSeen(uuid="s", count=5, boot="d", term=6, acknowledged=7, first=4, first_boot="e"),
        client_listen="localhost:3",
        **node,
    )
    reply = handshake.HelloReply(
        ok=False,
        code="removed",
        text="why",
        state="member",
        members=(Member("n2", "m", "localhost:4", "localhost:5"),),
        rejected_uuid="r",
        owns_boot=True,
        **node,
    )
    manifest = snapshots.Manifest(_SNAPSHOT_ID, (snapshots.SnapshotFile("CURRENT", 16),))

    def framed(encode):
        return lambda message: wire.frame(encode(message))

    return {
        **{item["type"]: (item, framed(wire.encode), wire.decode) for item in _raft_messages()},
        "hello": (hello, framed(handshake.encode_hello), handshake.decode_hello),
        "reply": (reply, framed(handshake.encode_reply), handshake.decode_reply),
        "snapshot manifest": (manifest, snapshots.encode, snapshots.decode_manifest),
        "snapshot request": (
            snapshots.Request(8, "full"),
            snapshots.encode,
            snapshots.decode_request,
        ),
    }


def encoded():
    """Return the frame of each message in hexadecimal."""
    return {name: encode(message).hex() for name, (message, encode, _) in samples().items()}
