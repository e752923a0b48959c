"""Texts are found in what standard encoders produce, and ciphertext is recognized."""

import base64
import gzip
import json
import pickle
import random
import zlib
from urllib.parse import quote

import pytest
from msgspec import msgpack
from statehouse_server.core.text_matching import EMBEDDED, OPAQUE, TEXTS, TextMatcher, classify

TEXT = 'Zoë "Z" Straße\nC:\\new/東京 🙂 ann@example.com'
ENCODERS = {
    "utf-8": str.encode,
    "json": lambda text: json.dumps(text, ensure_ascii=False).encode(),
    "ascii json": lambda text: json.dumps(text).encode(),
    "nested json": lambda text: json.dumps(json.dumps({"a": json.dumps([text])})).encode(),
    "msgpack": lambda text: msgpack.encode([msgpack.Ext(5, msgpack.encode({"content": text}))]),
    "pickle": pickle.dumps,
    "percent": lambda text: quote(text).encode(),
    "base64": lambda text: json.dumps([base64.b64encode(text.encode()).decode()]).encode(),
    "url-safe base64": lambda text: base64.urlsafe_b64encode(json.dumps(text).encode()),
    "mime base64": lambda text: json.dumps(base64.encodebytes(text.encode()).decode()).encode(),
    "base64 in msgpack": lambda text: msgpack.encode(base64.b64encode(text.encode()).decode()),
    "msgpack in base64": lambda text: base64.b64encode(msgpack.encode({"a": [1, text]})),
}


@pytest.mark.parametrize("encode", ENCODERS.values(), ids=ENCODERS)
def test_text_is_found_in_any_case_and_encoding(encode):
    matcher = TextMatcher(["bob@example.com", TEXT.upper(), "zoe\u0308"])
    for padding in range(20):
        assert matcher.in_bytes(encode(f"{'é' * padding} Hi {TEXT}. Bye for now")) == 0b110


def test_punctuation_counts_unless_it_is_ignored():
    data = b"Call **(555) 010**-0199"
    assert not TextMatcher(["555-010-0199"]).in_bytes(data)
    assert TextMatcher(["555-010-0199"], ignore_punctuation=True).in_bytes(data)


@pytest.mark.parametrize("mark", "\u2011\u2013\u2212\u2019\u00ad\u200b\u202c\u30fb")
def test_typographic_punctuation_is_ignored_too(mark):
    for stored, wanted in ((f"555{mark}0199", "555-0199"), ("555-0199", f"555{mark}0199")):
        for data in (stored.encode(), json.dumps(stored).encode()):
            assert not TextMatcher([wanted]).in_bytes(data)
            assert TextMatcher([wanted], ignore_punctuation=True).in_bytes(data)


@pytest.mark.parametrize("number", [200, 40_000, 5_550_199, 15_550_100_199, -70_000, 49.99])
def test_number_is_found_in_msgpack(number):
    assert TextMatcher([str(number)]).in_bytes(msgpack.encode({"a": [number]}))


def test_turkish_letters_match_as_in_regular_expressions():
    assert TextMatcher(["istanbul", "ILIK"]).in_text("İSTANBUL \u0131l\u0131k") == 0b11


def test_ciphertext_and_compressed_data_are_opaque():
    rng = random.Random(1)
    for header in (b"", b'{"path":""}\n[[0,"messages","msgpack+aes",64]]\n'):
        assert {classify(header + rng.randbytes(size)) for size in range(100, 400)} == {OPAQUE}
    assert classify(b"vault:v1:" + base64.b64encode(rng.randbytes(200))) == OPAQUE
    text = " ".join(f"order {rng.random()}" for _ in range(20)).encode()
    assert classify(gzip.compress(text)) == classify(zlib.compress(text)) == OPAQUE


def test_text_and_numbers_are_not_opaque():
    rng = random.Random(1)
    for value in (TEXT, "東京" * 99, list(range(300)), [rng.random() for _ in range(999)]):
        packed = msgpack.encode([value, value])
        assert OPAQUE not in (classify(packed), classify(packed[1:]))


def test_binary_data_inside_a_value_is_reported():
    noise, matcher = random.Random(1).randbytes(300), TextMatcher(["ann@example.com"])
    image = base64.b64encode(b"\x89PNG" + noise).decode()
    token = base64.urlsafe_b64encode(b"\x80\x00\x00\x00\x00" + noise[:68]).decode()
    assert matcher.in_bytes(json.dumps([image, TEXT]).encode()) == EMBEDDED | 1
    assert matcher.in_bytes(json.dumps({"payload": token}).encode()) & ~TEXTS == OPAQUE
    assert classify(b"\x89PNG" + noise) == EMBEDDED
