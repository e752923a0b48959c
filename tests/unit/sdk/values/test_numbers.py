"""A JSON number is read as the double that it spells, or refused."""

import math
import random
import struct

import pytest
from statehouse._values.codec import parse_json
from statehouse._values.numbers import InexactNumberError
from statehouse.gateway import encoding

from statehouse import InvalidRequestError

INEXACT = [
    "1.000000000000000001",
    "1234567890.123456789",
    "9007199254740993.0",
    "9007199254740993e0",
    "0.100000000000000000001",
    "1e-400",
    "1e400",
    "1e-99999999999999999999999",
    "0." + "1" * 5000,
]


@pytest.mark.parametrize("text", INEXACT, ids=lambda text: text[:30])
def test_number_that_would_be_rounded_is_refused(text):
    with pytest.raises(InexactNumberError, match="send it as a string"):
        parse_json(f'{{"amount": [{text}]}}')
    with pytest.raises(InvalidRequestError, match="send it as a string"):
        encoding.decode(f'{{"amount": [{text}]}}'.encode(), dict)


@pytest.mark.parametrize(
    "text",
    ["19.90", "1.0E23", "5e-324", "4.9E-324", "-0.0", "0e0", "0.10000000000000000000", "1E+2"],
)
def test_spellings_of_java_and_of_people_are_accepted(text):
    assert parse_json(text) == encoding.decode(text.encode(), object) == float(text)


def test_last_digit_that_java_17_rounds_the_other_way_is_accepted():
    assert parse_json("2.9447926461305873E25") == 2.9447926461305874e25


def test_every_format_of_printf_that_keeps_a_double_is_accepted():
    source = random.Random(1)
    doubles = [struct.unpack("d", source.randbytes(8))[0] for _ in range(500)]
    for number in filter(math.isfinite, [*doubles, *(source.random() for _ in range(500))]):
        for text in (repr(number), f"{number:.16e}", f"{number:.20E}", f"{number:.60e}"):
            assert parse_json(text) == number
        for text in (f"{number:.6f}", f"{number:.8e}", f"{number:.14e}"):
            assert parse_json(text) == float(text)


def test_vectors_are_not_checked():
    assert encoding.decode(b"[1.000000000000000001]", list[float]) == [1.0]
