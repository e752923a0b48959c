import io
import json

import pytest
from statehouse.cli.commands import json_stream
from statehouse.cli.commands.json_stream import JsonStream, JsonStreamError

DOCUMENT = {
    "number": -12345678901234567890,
    "fraction": 0.10000000000000002,
    "tiny": [1.5e-300, 5e-324, True, False, None],
    "text \U0001f600": 'a "quote", a \\ and \U0001f600 ' * 3,
    "empty": {},
}


def read(file, value_chars_max=1000):
    stream = JsonStream(file, value_chars_max)
    document = {name: stream.value() for name in stream.names()}
    stream.end()
    return document


class Endless:
    """A file that begins with one text, and then repeats another."""

    def __init__(self, start, filler):
        self._start, self._filler, self.chars_read = start, filler, 0

    def read(self, size):
        text, self._start = self._start or self._filler * size, ""
        self.chars_read += len(text)
        return text


@pytest.mark.parametrize("indent", [None, 2])
def test_the_result_does_not_depend_on_where_the_reads_end(monkeypatch, indent):
    text = json.dumps(DOCUMENT, indent=indent)
    for size in range(1, len(text) + 1):
        monkeypatch.setattr(json_stream, "_CHUNK_CHARS", size)
        assert read(io.StringIO(text)) == DOCUMENT


def test_a_document_that_is_cut_off_anywhere_is_refused():
    text = json.dumps(DOCUMENT)
    for length in range(len(text)):
        with pytest.raises(JsonStreamError):
            read(io.StringIO(text[:length]))


def test_the_limit_is_on_a_value_and_not_on_the_file():
    document = {str(number): "x" * 900 for number in range(1000)}
    assert read(io.StringIO(json.dumps(document))) == document


@pytest.mark.parametrize(
    ("start", "filler", "message"),
    [
        ("", "\0", "expected '{'"),
        ('{"a": "', "x", "longer than 1,000 characters"),
        ('{"a": [', "1,", "longer than 1,000 characters"),
        ('{"a": [', "x", "Expecting value"),
        ('{"a":', "[", "nested too deeply"),
        ("{}", " x", "more text follows"),
        ("", " ", "longer than"),
    ],
)
def test_endless_input_is_refused(start, filler, message):
    file = Endless(start, filler)
    with pytest.raises(JsonStreamError, match=message):
        read(file)
    assert file.chars_read < 300_000


def test_an_error_names_its_line(monkeypatch):
    monkeypatch.setattr(json_stream, "_CHUNK_CHARS", 7)
    with pytest.raises(JsonStreamError, match=r"\(line 101\)"):
        read(io.StringIO("{" + '"a": 1,\n' * 100 + '"b": oops}'))
