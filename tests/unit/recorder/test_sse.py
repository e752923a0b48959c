"""Event streams are parsed as the WHATWG HTML standard specifies."""

from random import Random

import pytest
from statehouse.recorder import sse


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("data: a\ndata: b\n\n", [("message", "a\nb")]),
        (": ping\n\ndata:a\nid\n\ndata:  b\n\n", [("message", "a"), ("message", " b")]),
        ("data\n\ndata\ndata\n\n", [("message", ""), ("message", "\n")]),
        ("event: x\n\ndata: a\n\nevent:y\ndata: b\n\n", [("message", "a"), ("y", "b")]),
        ("\ufeffdata: a\n\n\ufeffdata: b\n\n", [("message", "a")]),
        ("Data: a\n\n data: b\n\ndata : c\n\n", []),
        ("data: a\u2028b\x85c\x0cd\n\n", [("message", "a\u2028b\x85c\x0cd")]),
    ],
)
def test_events(text, expected, ending):
    events = sse.parse(text.replace("\n", ending))
    assert [(event.type, event.data) for event in events if event.data is not None] == expected


def test_no_text_is_lost():
    pieces = ["\n", "\r", "\ufeff", "data", ":", " ", "event", "a"]
    for seed in range(500):
        text = "".join(Random(seed).choices(pieces, k=seed % 20))
        assert "".join(event.text for event in sse.parse(text)) == text


def test_replacing_data_keeps_the_other_lines():
    (event,) = sse.parse("id: 1\r\ndata: a\r\nevent: x\r\ndata\r\n\r\n")
    assert event.with_data("b") == "id: 1\r\ndata: b\r\nevent: x\r\n\r\n"
