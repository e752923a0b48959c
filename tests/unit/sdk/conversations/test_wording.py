"""A wording matches whole words, and is replaced only inside strings."""

import pytest
from statehouse.conversations._text.wording import Wording, replace_text

from statehouse import InvalidRequestError


@pytest.mark.parametrize(
    ("wrong", "text", "expected"),
    [
        ("100 dollars", "100 dollars, **100\n Dollars**.", "X, **X**."),
        ("100 dollars", "1100 dollars 2,100 dollars 0.100 dollars 100 dollarsign", None),
        ("100", "100.50 100,000 a_100", None),
        ("100", "It is 100. Or 100, or $100", "It is X. Or X, or $X"),
        ("30", "30 may do, 30 Marches, in March, 30", "X may do, X Marches, in March, X"),
        ("March 30", "March 30, 2026", "X, 2026"),
        ("90 days", "Since May 90 days", "Since May X"),
        ("$5", "US$5 $50", "USX $50"),
        ("a.c (", "abc ( a.c (", "abc ( X"),
        ("1 1", "11 1 1", "11 X"),
        ("limit", '"a\\nlimit"', '"a\\nX"'),
        ("café", "cafe\u0301 cafés", "X cafés"),
        ("cafe", "cafe\u0301", None),
        ("30 days", "**30** days, 30 `days`, _30 days_ a_30 days", "**X**, `X`, _X_ a_30 days"),
        ("**30** days", "**30** days", "X"),
        ("30-day O'Neil", "30\u2011day O\u2019Neil", "X"),
        ("30 É", r'["30\u00a0\u00e9", "\\u20ac30\\n\\u00C9"]', r'["X", "\\u20acX"]'),
        ("caf", r'"caf\u00e9" "\u00e9caf"', None),
        ('a/"b" 🙂', r'["a\/\"b\" \ud83d\ude42"]', '["X"]'),
        ("30天", "退货期为30天内", "退货期为X内"),
    ],
)
def test_only_whole_words_are_replaced(wrong, text, expected):
    assert replace_text(text, {wrong: "X"}) == (expected or text)
    assert Wording(wrong).is_in(text) == bool(expected)


def test_keys_and_numbers_are_found_but_never_replaced():
    value = {"100": 100, "list": ["100", 100.0, None, {"a": "is 100"}]}
    assert replace_text(value, {"100": "\\1"}) == {
        "100": 100,
        "list": ["\\1", 100.0, None, {"a": "is \\1"}],
    }
    assert [Wording("100").is_in(part) for part in ({"100": 1}, [100], [1100])] == [1, 1, 0]


@pytest.mark.parametrize(
    ("wrong", "right", "expected"),
    [
        ("big", '"a"', r'{"big": "\"a\"", "n": 100}'),
        ("100", "10", '{"big": "big", "n": 10}'),
        ("100", "ten", '{"big": "big", "n": 100}'),
        ('"n": 100', '"n": 1', '{"big": "big", "n": 1}'),
    ],
)
def test_json_in_a_string_stays_valid_and_keeps_its_keys(wrong, right, expected):
    assert replace_text('{"big": "big", "n": 100}', {wrong: right}) == expected


def test_the_longest_spelling_wins():
    assert replace_text("1k usd, 1k", {"1k": "100", "1k usd": "$100"}) == "$100, 100"


@pytest.mark.parametrize("replacements", [{}, {" ": "a"}, {"a": None}, {"30 days": "30 days net"}])
def test_a_bad_replacement_is_refused(replacements):
    with pytest.raises(InvalidRequestError):
        replace_text("text", replacements)
