"""Texts are found in what standard encoders produce, and ciphertext is recognized."""

import base64
import gzip
import json
import random
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack
from statehouse_server.core import text_folding, text_hiding, text_matching
from statehouse_server.core.text_steps import EMBEDDED, OPAQUE, TEXTS, WINDOW_BYTES, finish

from tests.helpers.text_encoders import ENCODERS

TEXT = 'Zoë "Z" Straße\nC:\\new/東京 🙂 ann@example.com'


def found(texts, data, **options):
    return finish(text_matching.TextMatcher(texts, **options).in_bytes(data))


def classify(data):
    return finish(text_hiding.classify(data))


@pytest.mark.parametrize("encode", ENCODERS.values(), ids=ENCODERS)
def test_text_is_found_in_any_case_and_encoding(encode):
    texts = ["bob@example.com", TEXT.upper(), "zoe\u0308"]
    for padding in range(20):
        assert found(texts, encode(f"{'é' * padding} Hi {TEXT}. Bye for now")) == 0b110


def test_repeated_class_names_do_not_make_up_a_text():
    messages = msgpack.encode([["HumanMessage", {"content": "Hello"}]] * 6)
    assert not found(["zzzz"], messages, ignore_punctuation=True)


def test_punctuation_counts_unless_it_is_ignored():
    data = b"Call **(555) 010**-0199"
    assert not found(["555-010-0199"], data)
    assert found(["555-010-0199"], data, ignore_punctuation=True)


@pytest.mark.parametrize("mark", "\u2011\u2013\u2212\u2019\u00ad\u200b\u202c\u30fb")
def test_typographic_punctuation_is_ignored_too(mark):
    for stored, wanted in ((f"555{mark}0199", "555-0199"), ("555-0199", f"555{mark}0199")):
        for data in (stored.encode(), json.dumps(stored).encode()):
            assert not found([wanted], data)
            assert found([wanted], data, ignore_punctuation=True)


@pytest.mark.parametrize("number", [200, 40_000, 5_550_199, 15_550_100_199, -70_000, 49.99])
def test_number_is_found_in_msgpack(number):
    assert found([str(number)], msgpack.encode({"a": [number]}))


def test_turkish_letters_match_as_in_regular_expressions():
    assert found(["istanbul", "ILIK"], "İSTANBUL \u0131l\u0131k".encode()) == 0b11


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
    noise, texts = random.Random(1).randbytes(300), ["ann@example.com"]
    image = base64.b64encode(b"\x89PNG" + noise).decode()
    token = base64.urlsafe_b64encode(b"\x80\x00\x00\x00\x00" + noise[:68]).decode()
    assert found(texts, json.dumps([image, TEXT]).encode()) == EMBEDDED | 1
    assert found(texts, json.dumps({"payload": token}).encode()) & ~TEXTS == OPAQUE
    assert classify(b"\x89PNG" + noise) == EMBEDDED


@pytest.mark.parametrize("offset", range(-60, 10, 7))
def test_reasoning_is_embedded_wherever_a_window_cuts_it(offset):
    token = base64.urlsafe_b64encode(b"\x80\0\0\0\0" + random.Random(1).randbytes(900)).decode()
    padding = "." * (WINDOW_BYTES + offset)
    for encode in (msgpack.encode, lambda value: json.dumps(value).encode()):
        reasoning = encode([padding, {"encrypted_content": token, "type": "reasoning"}])
        assert found(["ann@example.com"], reasoning) == EMBEDDED
        for own_ciphertext in ({"encrypted_content": token}, {"reasoning": "", "payload": token}):
            assert found(["ann@example.com"], encode([padding, own_ciphertext])) & OPAQUE


def test_a_text_is_found_wherever_a_window_cuts_it():
    stored = json.dumps("Mühlenweg 12").encode()
    for offset in range(len(stored)):
        assert found(["muhlenweg 12"], b"." * (WINDOW_BYTES - offset) + stored) == 1


@pytest.mark.parametrize(
    ("plain", "accented"),
    [("Jose Garcia", "José García"), ("Soren Walesa", "Søren Wałęsa"), ("محمد", "مُحَمَّد")],
)
def test_accents_are_ignored_on_both_sides(plain, accented):
    assert found([plain], accented.encode()) == found([accented], plain.encode()) == 1


def test_marks_that_make_another_letter_count():
    assert not found(["コトウ"], "ゴトウ".encode())


def test_an_html_entity_with_thousands_of_digits_is_left_alone():
    assert found(["ann"], b"&#" + b"9" * 5000 + b"; &#97;nn") == 1


@given(
    st.text(st.characters() | st.sampled_from("aΣᾴİßẞǾﬁ゙ゴ각ཱི\u0301\u0345\u0e38\u0e48")),
    st.booleans(),
)
def test_folding_character_by_character_equals_folding_the_whole(text, ignore_punctuation):
    folded = text_folding.fold(text, ignore_punctuation=ignore_punctuation)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(text_folding, "_FOLDED_SINGLY_MAX", -1)
        assert text_folding.fold(text, ignore_punctuation=ignore_punctuation) == folded
