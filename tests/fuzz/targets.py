"""Fuzz targets: every decoder of untrusted bytes, with the errors that it may raise.

Any exception that escapes a target is a finding. Where an encoder exists, decoded values must
round-trip.
"""

import contextlib
import random
from collections.abc import Callable
from functools import cache
from pathlib import Path

import msgspec
from google.protobuf.message import DecodeError
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.network import handshake, wire
from statehouse_cluster.network.wire import WireError
from statehouse_cluster.raft import configuration
from statehouse_proto.v1 import statehouse_pb2 as v1
from statehouse_proto.v2 import state_pb2
from statehouse_server.config import ConfigError, load
from statehouse_server.core import codec, large_values, model, validation
from statehouse_server.core.apply import idempotency
from statehouse_server.core.attributes import AttributesUpdate
from statehouse_server.core.codec import CodecError
from statehouse_server.core.errors import RequestError
from statehouse_server.core.keys import Table, latest_key
from statehouse_server.rpc import validators
from statehouse_server.rpc.services.attributes import query_from_wire
from statehouse_server.rpc.services.large_values import check_begin_upload
from statehouse_server.rpc.v1 import values
from statehouse_server.rpc.wire import commits

from tests.oracle import writing
from tests.oracle.memory_store import MemoryStore
from tests.simulation.files import SimulatedFiles

_ATTRIBUTE = {"name": "user", "value": "ann"}


def peer_frames(data: bytes) -> None:
    """A peer connection's byte stream, fed in chunks of arbitrary size."""
    reader = wire.FrameReader()
    chunk_size = data[0] + 1 if data else 1
    with contextlib.suppress(WireError):
        for start in range(0, len(data), chunk_size):
            for payload in reader.feed(data[start : start + chunk_size]):
                peer_message(payload)
    if reader.buffered_bytes > wire.FRAME_BYTES_MAX + chunk_size + 16:
        raise AssertionError(f"{reader.buffered_bytes} bytes are buffered for one frame")


def peer_message(data: bytes) -> None:
    """A single peer message, whose encoding must be canonical."""
    try:
        message = wire.decode(data)
    except WireError:
        return
    if wire.encode(message) != data:
        raise AssertionError("a message has two encodings")


def peer_hello(data: bytes) -> None:
    """The handshake frame of a connection, in either direction."""
    with contextlib.suppress(WireError):
        hello = handshake.decode_hello(data)
        if handshake.decode_hello(handshake.encode_hello(hello)) != hello:
            raise AssertionError("a hello does not round-trip")
    with contextlib.suppress(WireError):
        reply = handshake.decode_reply(data)
        if handshake.decode_reply(handshake.encode_reply(reply)) != reply:
            raise AssertionError("a reply does not round-trip")


def log_entry(data: bytes) -> None:
    """Log entry payloads: entry bodies, submissions, transactions and membership changes."""
    with contextlib.suppress(CodecError):
        for encoded in codec.decode_entry_body(data).submissions:
            codec.decode_submission(encoded)
    with contextlib.suppress(CodecError):
        # Only the inner transaction is fingerprinted, so only it needs to be canonical.
        codec.decode_transaction(codec.decode_submission(data).transaction)
    with contextlib.suppress(CodecError):
        transaction = codec.decode_transaction(data)
        # Unknown fields from newer versions are dropped, so compare values rather than bytes.
        if codec.decode_transaction(codec.encode_transaction(transaction)) != transaction:
            raise AssertionError("a transaction does not round-trip")
        with contextlib.suppress(RequestError):
            validation.check_transaction(transaction)
    with contextlib.suppress(msgspec.DecodeError, ValueError):
        configuration.decode_change(data)
    with contextlib.suppress(msgspec.DecodeError, ValueError):
        configuration.decode_configuration(data)


def client_commit(data: bytes) -> None:
    """A commit request, through validation."""
    try:
        request = state_pb2.CommitRequest.FromString(data)
    except DecodeError:
        return
    with contextlib.suppress(RequestError):
        validation.check_transaction(*commits.transaction_from_wire(request))
        key = request.idempotency_key
        validation.check_idempotency_key(key.namespace, key.key)
        idempotency.key_digest(key.namespace, key.key)


def agent_search(data: bytes) -> None:
    """A search request, through validation and the index."""
    try:
        request = state_pb2.FindAgentsRequest.FromString(data)
    except DecodeError:
        return
    with contextlib.suppress(RequestError):
        validators.check_find_agents(request)
        list(_tagged_store().view().find_agents(query_from_wire(request)))


@cache
def _tagged_store() -> MemoryStore:
    store, update = MemoryStore(), AttributesUpdate(set=(("user", "ann"),))
    tags = [writing.system_operation(update, agent=name) for name in ("a", "a/1", "b")]
    store.apply(writing.entry_body(writing.Writer().submit(*tags)))
    return store


def upload_commands(data: bytes) -> None:
    """A submission that follows the start of an upload, and the request that starts one."""
    store = MemoryStore()
    upload_id = _begin_upload(store)
    with contextlib.suppress(CodecError):
        if codec.decode_submission(data).upload is not None:
            store.apply(writing.entry_body(data))
    close = model.Submission(0, 0, b"", upload=model.CloseUpload(upload_id))
    store.apply(writing.entry_body(codec.encode_submission(close)))
    if store.count(Table.PARTS):
        raise AssertionError("a part outlives its upload")
    with contextlib.suppress(DecodeError, RequestError):
        check_begin_upload(state_pb2.BeginUploadRequest.FromString(data))


_MANIFEST = large_values.single_part_manifest(model.Kind.BYTES, b"part")
_BEGIN = model.BeginUpload((model.UploadValue(latest_key("n", "a", "k"), _MANIFEST),))


def _begin_upload(store: MemoryStore) -> bytes:
    command = codec.encode_submission(model.Submission(0, 0, b"", upload=_BEGIN))
    [[result]] = store.apply(writing.entry_body(command))
    return bytes.fromhex(result.results[0].key)


def _upload_seeds() -> list[bytes]:
    upload_id = _begin_upload(MemoryStore())
    commands = _BEGIN, model.UploadPart(upload_id, 0, 0, b"part"), model.CloseUpload(upload_id)
    value = {"namespace": "n", "agent_id": "a", "key": "k", "manifest": _MANIFEST}
    return [
        state_pb2.BeginUploadRequest(values=[value]).SerializeToString(),
        *(codec.encode_submission(model.Submission(0, 0, b"", upload=step)) for step in commands),
    ]


def client_value(data: bytes) -> None:
    """A JSON value as a client sends it, and as a v1 client would read it back."""
    with contextlib.suppress(RequestError):
        validation.check_value(1, data)
        with contextlib.suppress(RequestError):
            values.struct_of(1, data, "key")


def v1_write(data: bytes) -> None:
    """A v1 value, to stored JSON and back."""
    try:
        request = v1.WriteRequest.FromString(data)
    except DecodeError:
        return
    with contextlib.suppress(RequestError):
        stored = values.json_of(request.value)
        validation.check_value(1, stored)
        values.struct_of(1, stored, "key")


def settings_file(data: bytes) -> None:
    """A TOML configuration file."""
    path = Path("/dev/shm/statehouse-fuzz-settings.toml")
    path.write_bytes(data)
    with contextlib.suppress(ConfigError):
        load({}, {}, path)


def journal_file(data: bytes) -> None:
    """A corrupted journal must be read, truncated at a torn tail, or rejected as corrupt."""
    disk = SimulatedFiles()
    directory = Path("/disk/journal")
    disk.make_directory(directory.parent)
    journal = Journal(directory, disk, report=lambda line: None)
    for index in range(1, 6):
        journal.append(b"\x00payload %d" % index, index, 1)
    journal.flush()
    journal.close()
    rng = random.Random(data)
    name = rng.choice(disk.list_directory(directory))
    handle = disk.open(directory / name)
    size = disk.size(handle)
    disk.write(handle, rng.randrange(size), data[: rng.randrange(1, 64)])
    disk.close(handle)
    with contextlib.suppress(JournalCorruptError):
        Journal(directory, disk, report=lambda line: None).close()


TARGETS: dict[str, Callable[[bytes], None]] = {
    target.__name__: target
    for target in (
        peer_frames,
        peer_message,
        peer_hello,
        log_entry,
        client_commit,
        agent_search,
        upload_commands,
        client_value,
        v1_write,
        settings_file,
        journal_file,
    )
}


def seeds() -> dict[str, list[bytes]]:
    """Return a seed corpus of valid inputs for each target."""
    member = handshake.Hello("raft", "n2", "uuid", "cluster", "127.0.0.1:1", "127.0.0.1:2")
    append = {
        "type": "append_entries",
        "x_term": 3,
        "term": 3,
        "commit_index": 4,
        "prevLogIdx": 4,
        "prevLogTerm": 2,
        "entries": [(b"\x00payload", 5, 3)],
        "x_round": 9,
    }
    commit = state_pb2.CommitRequest(op_id={"client_id": b"c" * 16, "sequence": 1})
    commit.idempotency_key.namespace, commit.idempotency_key.key = "default", "order-7"
    write = commit.operations.add(namespace="default", agent_id="agent", key="key")
    write.value.json = b'{"nested": [1, 2.5, "text", null, true]}'
    large = commit.operations.add(namespace="default", agent_id="agent", key="large")
    large.value.large.manifest = _MANIFEST
    transaction = codec.encode_transaction(commits.transaction_from_wire(commit)[0])
    key = model.IdempotencyKey(bytes(16))
    submission = codec.encode_submission(model.Submission(0, 0, transaction, idempotency_key=key))
    v1_request = v1.WriteRequest(txn_id="t", namespace="n", agent_id="a", key="k")
    v1_request.value.update({"number": 1, "list": [1, {"deep": None}], "text": "x"})
    search = state_pb2.FindAgentsRequest(
        namespace="default",
        where=[_ATTRIBUTE],
        prefix="a",
        sort_keys={"start": 1, "end": 2**64 - 1},
        cursor={"sort_key": 2**62, "commit_ts": 1, "agent_id": "a"},
    )
    message = wire.encode(append)
    return {
        "peer_frames": [wire.frame(message), wire.frame(handshake.encode_hello(member))],
        "peer_message": [message],
        "peer_hello": [handshake.encode_hello(member)],
        "log_entry": [
            transaction,
            submission,
            codec.encode_entry_body(codec.EntryBody(1, (submission,), 2, bytes(32))),
        ],
        "client_commit": [
            commit.SerializeToString(),
            *_system_record_commits(),
            *_attach_and_touch_commits(),
        ],
        "agent_search": [search.SerializeToString()],
        "upload_commands": _upload_seeds(),
        "client_value": [write.value.json, b"[[[[]]]]", b"1e3"],
        "v1_write": [v1_request.SerializeToString()],
        "settings_file": [b'name = "n1"\nlisten = "127.0.0.1:1"\n'],
        "journal_file": [b"\x00" * 40, b"\xff" * 8],
    }


def _attach_and_touch_commits() -> list[bytes]:
    op_id = {"client_id": b"c" * 16, "sequence": 1}
    names = {"namespace": "n", "agent_id": "a", "key": "k"}
    operations = (
        {**names, "value": {"json": b"1", "attachment": b"note"}, "action": "ACTION_ATTACH"},
        {**names, "action": "ACTION_TOUCH"},
    )
    return [
        state_pb2.CommitRequest(op_id=op_id, operations=[operation] * 2).SerializeToString()
        for operation in operations
    ]


def _system_record_commits() -> list[bytes]:
    """Return commits that each write one system record."""
    op_id = {"client_id": b"c" * 16, "sequence": 1}
    records = (
        {"label": {"name": "x", "commit_ts": 1}, "if_version": 1, "if_version_given": True},
        {"ownership": {"name": "x", "keys": ["k/*"], "allows": ["load"], "history": ["k/"]}},
        {"fork": {"parent_id": "a", "commit_ts": 1}},
        {"cursor": {"name": "x", "position": 1, "agent_id": "a", "prefix": "k"}},
        {"update_attributes": {"set": [_ATTRIBUTE], "add": [_ATTRIBUTE], "remove": ["x"]}},
        {"update_attributes": {"set": [_ATTRIBUTE], "sort_key": 2**62, "replace": True}},
    )
    operations = [
        {"namespace": "n", "agent_id": "" if "cursor" in record else "b", "system_change": record}
        for record in records
    ]
    return [
        state_pb2.CommitRequest(op_id=op_id, operations=[operation]).SerializeToString()
        for operation in operations
    ]
