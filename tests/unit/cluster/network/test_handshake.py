import struct

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.interfaces import Member
from statehouse_cluster.network.handshake import (
    HELLO_BYTES_MAX,
    Hello,
    HelloReply,
    ProtocolVersionError,
    decode_hello,
    decode_reply,
    encode_hello,
    encode_reply,
    judge,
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
def test_a_hello_comes_back_as_it_was(hello):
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
def test_a_reply_comes_back_as_it_was(reply):
    assert decode_reply(encode_reply(reply)) == reply


@given(st.binary(max_size=100), st.data())
def test_garbage_is_refused_with_a_wire_error_only(garbage, data):
    hello, reply = encode_hello(HELLO), encode_reply(ME)
    place = data.draw(st.integers(0, len(hello)))
    for payload in (garbage, hello[:7] + garbage, hello[:place] + garbage, hello + garbage):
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
def test_what_a_later_release_adds_is_passed_over(message, encode, decode):
    payload = encode(message)
    fields = msgspec.msgpack.decode(payload[7:])
    fields = [[*field, "new"] if field == [0, [], 0, 0] else field for field in fields]
    longer = msgspec.msgpack.encode([*fields, "new", {"and": "more"}, *range(9)])
    assert decode(payload[:7] + longer) == message


def test_a_refusal_that_only_a_later_release_knows_is_still_a_refusal():
    reply = decode_reply(encode_reply(change(ME, ok=False, code="on-holiday", text="not now")))
    assert (reply.ok, reply.code, reply.text) == (False, "on-holiday", "not now")


def test_another_version_is_told_apart_from_garbage():
    payload = bytearray(encode_hello(HELLO))
    payload[5:7] = struct.pack("!H", 9)
    with pytest.raises(ProtocolVersionError, match="version 9"):
        decode_hello(bytes(payload))


def test_a_hello_of_too_many_bytes_is_neither_made_nor_read():
    many = tuple(Member("n" * 4000, "", "", "") for _ in range(20))
    with pytest.raises(WireError, match="over"):
        encode_reply(change(ME, members=many))
    with pytest.raises(WireError):
        decode_hello(bytes(HELLO_BYTES_MAX + 1))


def test_text_that_is_no_unicode_cannot_be_sent():
    with pytest.raises(WireError, match="Unicode"):
        encode_hello(change(HELLO, name="\ud800"))


@pytest.mark.parametrize("text", ["n2\nERROR forged", "\x1b[2J", "\u202en2", "n2\x7f"])
@pytest.mark.parametrize("field", ["name", "uuid", "cluster_id", "peer_address", "client_address"])
def test_text_that_would_steer_a_log_or_a_terminal_is_refused(field, text):
    with pytest.raises(WireError, match="malformed"):
        decode_hello(encode_hello(change(HELLO, **{field: text})))
    with pytest.raises(WireError, match="malformed"):
        decode_reply(encode_reply(change(ME, **{field: text})))


def test_a_reply_that_says_yes_and_no_is_refused():
    with pytest.raises(WireError, match="yes and no"):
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
def test_a_hello_is_judged_by_who_asks_and_who_answers(hello, me, code):
    reply = judge(change(HELLO, **hello), change(ME, **me), MEMBERS)
    assert (reply.ok, reply.code) == (code == "", code)
    assert bool(reply.text) == (code != "")
    assert (reply.name, reply.uuid) == ("n1", "u1")
