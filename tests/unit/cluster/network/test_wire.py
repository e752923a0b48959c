import contextlib
import os
import pickle
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.network import wire
from statehouse_cluster.network.wire import (
    FRAME_BYTES_MAX,
    SNAPSHOT_ID,
    FrameReader,
    WireError,
    decode,
    encode,
    frame,
)

U64 = st.integers(0, 2**64 - 1)


@st.composite
def append_entries(draw):
    terms = sorted(draw(st.lists(U64, max_size=5)))
    previous = draw(st.integers(0, 2**64 - 10)) if terms or draw(st.booleans()) else None
    payloads = [draw(st.binary(max_size=40)) for _ in terms]
    return {
        "type": "append_entries",
        "x_term": draw(U64),
        "term": draw(U64),
        "commit_index": draw(U64),
        "x_round": draw(U64),
        "prevLogIdx": previous,
        "prevLogTerm": None if previous is None else draw(st.integers(0, min([*terms, 2**64 - 1]))),
        "entries": [
            (payload, previous + offset, term)
            for offset, (payload, term) in enumerate(zip(payloads, terms, strict=True), 1)
        ],
    }


def plain(type_, *numbers, **others):
    fields = {"x_term": U64} | dict.fromkeys(numbers, U64) | others
    return st.fixed_dictionaries({"type": st.just(type_)} | fields)


MESSAGES = st.one_of(
    append_entries(),
    plain(
        "next_node_idx",
        "next_node_idx",
        "x_round",
        "x_clock_us",
        reset=st.booleans(),
        success=st.booleans(),
        x_has_disk_space=st.booleans(),
    ),
    plain("request_vote", "term", "last_log_index", "last_log_term", x_transfer=st.booleans()),
    plain("response_vote", "term"),
    plain("x_reject"),
    plain("x_prevote", "next", "last_log_index", "last_log_term"),
    plain("x_prevote_ok", "next"),
    plain("x_timeout_now", "term"),
    plain("x_read_index", "request_id", "commit_index"),
    plain("x_read_index_ok", "request_id", "index"),
    plain("x_confirm", "x_round"),
    plain("x_confirm_ok", "x_round"),
    plain(
        "x_snap_offer",
        "term",
        "snap_index",
        "snap_term",
        "x_round",
        snapshot_id=st.from_regex(SNAPSHOT_ID, fullmatch=True),
    ),
)

APPEND = {
    "type": "append_entries",
    "x_term": 3,
    "term": 3,
    "commit_index": 7,
    "prevLogIdx": 8,
    "prevLogTerm": 2,
    "entries": [(b"one", 9, 2), (b"", 10, 3)],
    "x_round": 5,
}
VOTE = {
    "type": "request_vote",
    "x_term": 1,
    "term": 1,
    "last_log_index": 0,
    "last_log_term": 0,
    "x_transfer": False,
}


@given(MESSAGES)
def test_message_round_trip(message):
    assert decode(encode(message)) == message


@given(MESSAGES, st.data())
def test_bit_flip_is_rejected_or_decodes_canonically(message, data):
    payload = bytearray(encode(message))
    offset = data.draw(st.integers(0, len(payload) - 1))
    payload[offset] ^= 1 << data.draw(st.integers(0, 7))
    try:
        other = decode(bytes(payload))
    except WireError:
        return
    assert other != message
    assert encode(other) == payload


@given(MESSAGES, st.data())
def test_truncated_or_extended_message_is_rejected_or_decodes_canonically(message, data):
    encoded = encode(message)
    length = data.draw(st.integers(0, len(encoded) - 1))
    for payload in (encoded[:length], encoded + data.draw(st.binary(min_size=1, max_size=9))):
        try:
            assert encode(decode(payload)) == payload
        except WireError:
            continue
        assert message["type"] == "x_snap_offer", "only a snapshot ID has a variable length"


@given(st.binary(max_size=200), st.integers(0, 12))
def test_garbage_message_raises_only_wire_error(garbage, kind):
    for payload in (garbage, bytes([kind]) + garbage):
        with contextlib.suppress(WireError):
            assert encode(decode(payload)) == payload


def test_round_trip_test_covers_every_message_type():
    assert {schema.type for schema in wire.SCHEMAS} == {
        *("next_node_idx", "request_vote", "response_vote", "x_reject"),
        *("x_prevote", "x_prevote_ok", "x_timeout_now", "x_snap_offer"),
        *("x_read_index", "x_read_index_ok", "x_confirm", "x_confirm_ok"),
    }


@pytest.mark.parametrize(
    ("message", "change"),
    [
        (APPEND, {"prevLogTerm": None}),
        (APPEND, {"prevLogIdx": None, "prevLogTerm": None}),
        (APPEND, {"entries": [(b"gap", 10, 3)]}),
        (APPEND, {"entries": [(b"old", 9, 1)]}),
        (APPEND, {"entries": [("text", 9, 3)]}),
        (APPEND, {"entries": None}),
        (APPEND, {"term": -1}),
        (APPEND, {"term": 2**64}),
        (APPEND, {"term": "3"}),
        (APPEND, {"serialized": None}),
        (VOTE, {"x_transfer": 0}),
        (VOTE, {"x_transfer": None}),
        (VOTE, {"x_term": 1.0}),
        (VOTE, {"extra": 1}),
        (VOTE, {"type": "apply_command"}),
        (VOTE, {"type": None}),
        (VOTE, {"type": ["request_vote"]}),
    ],
)
def test_message_outside_schema_cannot_be_encoded(message, change):
    with pytest.raises(WireError):
        encode(message | change)


@pytest.mark.parametrize("missing", [*APPEND])
def test_message_with_missing_field_cannot_be_encoded(missing):
    with pytest.raises(WireError):
        encode({name: value for name, value in APPEND.items() if name != missing})


@pytest.mark.parametrize(
    "name", [b"", b"..", b"/etc", b"1-1-0000000g", b"1-1-00000000\n", b"1-1-00000000/..", b"\xff"]
)
def test_snapshot_id_cannot_contain_a_path(name):
    offer = {"type": "x_snap_offer", "x_term": 1, "term": 1, "snap_index": 1, "snap_term": 1}
    offer |= {"x_round": 1, "snapshot_id": "1-1-00000000"}
    assert decode(encode(offer)) == offer
    with pytest.raises(WireError):
        decode(encode(offer).removesuffix(b"1-1-00000000") + name)


def test_impossible_entry_count_is_rejected_early():
    payload = bytearray(encode(APPEND | {"entries": []}))
    payload[-4:] = b"\xff\xff\xff\xff"
    with pytest.raises(WireError, match="entry count exceeds"):
        decode(bytes(payload))


def test_pickle_is_never_loaded(monkeypatch):
    def unpickle(*_):
        raise AssertionError("a pickle was read")

    monkeypatch.setattr(pickle, "loads", unpickle)
    with pytest.raises(WireError):
        decode(pickle.dumps(os.getcwd))


@given(st.lists(st.binary(max_size=300), max_size=6), st.lists(st.integers(1, 80), max_size=40))
def test_frames_are_reassembled_from_any_split(payloads, sizes):
    stream = b"".join(frame(payload) for payload in payloads)
    reader, received = FrameReader(), []
    for size in sizes:
        received += reader.feed(stream[:size])
        stream = stream[size:]
    received += reader.feed(stream)
    assert received == payloads
    assert reader.buffered_bytes == 0


@given(st.binary(max_size=200))
def test_garbage_stream_raises_only_wire_error(garbage):
    with contextlib.suppress(WireError):
        FrameReader(1000).feed(garbage)


def test_oversized_frame_is_rejected_by_its_header():
    reader = FrameReader()
    with pytest.raises(WireError, match="exceeds the limit"):
        reader.feed(struct.pack("!II", FRAME_BYTES_MAX + 1, 0))
    assert reader.buffered_bytes == 8


def test_frame_size_limit():
    payload = bytes(FRAME_BYTES_MAX)
    assert FrameReader().feed(frame(payload)) == [payload]
    with pytest.raises(WireError, match="exceeds the limit"):
        frame(payload + b"x")


def test_frame_with_bit_flip_is_rejected():
    framed = bytearray(frame(b"payload"))
    framed[-1] ^= 1
    with pytest.raises(WireError, match="checksum"):
        FrameReader().feed(bytes(framed))


def test_frame_and_message_byte_layout():
    payload = encode({"type": "response_vote", "x_term": 1, "term": 2})
    assert payload == b"\x04" + struct.pack("!QQ", 1, 2)
    assert frame(payload) == struct.pack("!II", 17, zlib.crc32(payload)) + payload
