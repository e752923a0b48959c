import struct

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.interfaces import LEVEL_MIN, Member
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    Hello,
    HelloReply,
    ProtocolVersionError,
    check_hello,
    decode_hello,
    decode_reply,
    encode_hello,
    encode_reply,
)
from statehouse_cluster.network.wire import WireError

HELLO = Hello("raft", "n2", "u2", "c1", "h:2", "h:20", "n1", "snap")
MEMBERS = (Member("n1", "u1", "h:1", "h:10"), Member("n2", "u2", "h:2", "h:20"))
ME = HelloReply(True, "", "", "n1", "u1", "c1", "h:1", "h:10", "member", MEMBERS)

NAME = st.from_regex(r"\A([A-Za-z0-9][A-Za-z0-9._-]{0,20})?\Z")
TEXT = st.text(st.characters(min_codepoint=32, max_codepoint=126), max_size=30)
MEMBER = st.builds(Member, TEXT, TEXT, TEXT, TEXT)


def change(struct_, **changes):
    return msgspec.structs.replace(struct_, **changes)


@given(
    st.builds(Hello, st.sampled_from(["raft", "snapshot", "probe"]), NAME, *[TEXT] * 4, NAME, TEXT)
)
def test_hello_round_trip(hello):
    assert decode_hello(encode_hello(hello)) == hello


@given(
    st.builds(
        HelloReply,
        st.just(False),
        st.sampled_from(["wrong-cluster", "removed", "not-ready"]),
        TEXT,
        NAME,
        *[TEXT] * 4,
        st.sampled_from(["forming", "joining", "member", "removed"]),
        st.lists(MEMBER, max_size=4).map(tuple),
    )
)
def test_reply_round_trip(reply):
    assert decode_reply(encode_reply(reply)) == reply


@given(st.binary(max_size=100), st.data())
def test_garbage_raises_only_wire_error(garbage, data):
    hello, reply = encode_hello(HELLO), encode_reply(ME)
    length = data.draw(st.integers(0, len(hello)))
    for payload in (garbage, hello[:7] + garbage, hello[:length] + garbage, hello + garbage):
        for decoder in (decode_hello, decode_reply):
            try:
                decoded = decoder(payload)
            except WireError:
                continue
            assert decoder is decode_hello
            assert isinstance(decoded, Hello)
    with pytest.raises(WireError):
        decode_hello(reply)


@pytest.mark.parametrize(
    ("message", "encode", "decode"),
    [(HELLO, encode_hello, decode_hello), (ME, encode_reply, decode_reply)],
)
def test_fields_added_by_newer_release_are_ignored(message, encode, decode):
    payload = encode(message)
    fields = msgspec.msgpack.decode(payload[7:])
    fields = [[*field, "new"] if field == [0, [], 0, 0] else field for field in fields]
    longer = msgspec.msgpack.encode([*fields, "new", {"and": "more"}, *range(9)])
    assert decode(payload[:7] + longer) == message


def test_unknown_rejection_code_is_still_a_rejection():
    reply = decode_reply(encode_reply(change(ME, ok=False, code="future-code", text="not now")))
    assert (reply.ok, reply.code, reply.text) == (False, "future-code", "not now")


def test_other_protocol_version_is_distinguished_from_garbage():
    payload = bytearray(encode_hello(HELLO))
    payload[5:7] = struct.pack("!H", 9)
    with pytest.raises(ProtocolVersionError, match="version 9"):
        decode_hello(bytes(payload))


def test_older_protocol_version_names_the_commit_to_upgrade_to():
    payload = bytearray(encode_hello(HELLO))
    payload[5:7] = struct.pack("!H", 2)
    with pytest.raises(ProtocolVersionError, match=r"version 2"):
        decode_hello(bytes(payload))


def test_hello_without_feature_level_is_below_every_level():
    payload = encode_hello(change(HELLO, level=LEVEL_MIN))
    fields = msgspec.msgpack.decode(payload[7:])
    without_level = fields[: Hello.__struct_fields__.index("level")]
    hello = decode_hello(payload[:7] + msgspec.msgpack.encode(without_level))
    assert hello.level < LEVEL_MIN


def test_oversized_hello_is_neither_encoded_nor_decoded():
    members = tuple(Member("n" * 4000, "", "", "") for _ in range(20))
    with pytest.raises(WireError, match="exceeds the limit"):
        encode_reply(change(ME, members=members))
    with pytest.raises(WireError):
        decode_hello(bytes(HELLO_BYTES_MAX + 1))


def test_invalid_unicode_cannot_be_encoded():
    with pytest.raises(WireError, match="Unicode"):
        encode_hello(change(HELLO, name="\ud800"))


@pytest.mark.parametrize("text", ["n2\nERROR forged", "\x1b[2J", "\u202en2", "n2\x7f"])
@pytest.mark.parametrize("field", ["name", "uuid", "cluster_id", "peer_address", "client_address"])
def test_control_characters_are_rejected(field, text):
    with pytest.raises(WireError, match="malformed"):
        decode_hello(encode_hello(change(HELLO, **{field: text})))
    with pytest.raises(WireError, match="malformed"):
        decode_reply(encode_reply(change(ME, **{field: text})))


def test_reply_with_ok_and_error_code_is_rejected():
    with pytest.raises(WireError, match="contradicts its code"):
        decode_reply(encode_reply(change(ME, code="removed")))


@pytest.mark.parametrize(
    ("hello", "me", "code"),
    [
        ({}, {}, ""),
        ({"purpose": "snapshot"}, {}, ""),
        ({"target_name": ""}, {}, ""),
        ({"target_name": "n3"}, {}, "wrong-name"),
        ({"name": "n1", "uuid": "u1"}, {}, "wrong-name"),
        ({"cluster_id": "c2"}, {}, "wrong-cluster"),
        ({"cluster_id": ""}, {}, "not-ready"),
        ({"name": "n9"}, {}, "unknown-member"),
        ({"uuid": "u9"}, {}, "wrong-uuid"),
        ({}, {"state": "removed"}, "retired"),
        ({}, {"state": "forming", "cluster_id": ""}, "not-ready"),
        ({}, {"state": "forming"}, "not-ready"),
        ({}, {"state": "joining", "cluster_id": ""}, ""),
        ({"name": "n9"}, {"state": "joining"}, "unknown-member"),
        ({}, {"state": "joining", "cluster_id": "c2"}, "wrong-cluster"),
        ({"cluster_id": ""}, {"state": "joining", "cluster_id": ""}, "not-ready"),
        ({"purpose": "probe", "cluster_id": "c9", "name": "x"}, {}, ""),
        ({"purpose": "probe"}, {"state": "removed"}, ""),
        ({"purpose": "probe", "target_name": "n3"}, {}, "wrong-name"),
    ],
)
def test_check_hello_result_codes(hello, me, code):
    reply = check_hello(change(HELLO, **hello), change(ME, **me), MEMBERS)
    assert (reply.ok, reply.code) == (code == "", code)
    assert bool(reply.text) == (code != "")
    assert (reply.name, reply.uuid) == ("n1", "u1")
