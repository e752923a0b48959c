"""Reads a JSON document one part at a time, so that a limit applies to each part."""

import json
import re
from collections.abc import Iterator
from typing import IO, Any, Final

from statehouse._values.numbers import exact_float

_CHUNK_CHARS: Final = 64 * 1024
_NOT_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")
_NUMBER_CHARACTERS: Final = "0123456789.eE+-"
_TOKEN_CHARS_MAX: Final = 16
"""An error this close to the end of the text may be due to a literal or an escape that is cut."""


class JsonStreamError(ValueError):
    """The text is not JSON, has another shape than expected, or has a part that is too large."""


class JsonStream:
    """A position in a JSON document. Each method consumes one value, or raises JsonStreamError."""

    def __init__(self, file: IO[str], value_chars_max: int) -> None:
        self._file = file
        self._value_chars_max = value_chars_max
        self._decoder = json.JSONDecoder(parse_float=exact_float)
        self._text = ""
        self._position = 0
        self._earlier_lines = 0

    def names(self) -> Iterator[str]:
        """Yield the names of an object. After each one, the caller must consume its value."""
        for _ in self._parts("{", "}"):
            if self._peek() != '"':
                raise self._error("expected a name in double quotes", self._position)
            name = self.value()
            self._consume(":")
            yield name

    def elements(self) -> Iterator[None]:
        """Yield once for each element of an array, which the caller must then consume."""
        return self._parts("[", "]")

    def value(self) -> Any:
        """Return the next value. Raises InexactNumberError if a number would be rounded."""
        self._peek()
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._position)
            except json.JSONDecodeError as error:
                is_cut = error.msg.startswith("Unterminated") or self._is_near_end(error.pos)
                if not (is_cut and self._read_more()):
                    raise self._error(error.msg.removesuffix(" at"), error.pos) from None
            except RecursionError:
                raise self._error("a value is nested too deeply", self._position) from None
            except ValueError:
                # A refused number may be the start of one that is fine.
                if not (self._text[-1] in _NUMBER_CHARACTERS and self._read_more()):
                    raise
            else:
                if not (self._is_near_end(end) and self._read_more()):
                    self._position = end
                    return value

    def end(self) -> None:
        """Require that nothing but whitespace follows."""
        if self._peek():
            raise self._error("more text follows the document", self._position)

    def _parts(self, opening: str, closing: str) -> Iterator[None]:
        self._consume(opening)
        if self._peek() == closing:
            self._consume(closing)
            return
        yield
        while self._consume(",", closing) == ",":
            yield

    def _consume(self, *expected: str) -> str:
        character = self._peek()
        if character not in expected:
            found = repr(character) if character else "the end of the file"
            wanted = " or ".join(map(repr, expected))
            raise self._error(f"expected {wanted}, but found {found}", self._position)
        self._position += 1
        return character

    def _peek(self) -> str:
        """Skip whitespace, and return the next character, or "" at the end."""
        while (match := _NOT_WHITESPACE.search(self._text, self._position)) is None:
            if not self._read_more():
                return ""
        self._position = match.start()
        return match.group()

    def _is_near_end(self, position: int) -> bool:
        return position + _TOKEN_CHARS_MAX > len(self._text)

    def _read_more(self) -> bool:
        """Double the unconsumed text, so that parsing a value again takes linear time in all."""
        pending_chars = len(self._text) - self._position
        if pending_chars > self._value_chars_max:
            problem = f"a record is longer than {self._value_chars_max:,} characters"
            raise self._error(problem, self._position)
        room_chars = self._value_chars_max - pending_chars
        more = self._file.read(max(min(pending_chars, room_chars), _CHUNK_CHARS))
        if more:
            self._earlier_lines += self._text.count("\n", 0, self._position)
            self._text, self._position = self._text[self._position :] + more, 0
        return bool(more)

    def _error(self, problem: str, position: int) -> JsonStreamError:
        line = self._earlier_lines + self._text.count("\n", 0, position) + 1
        return JsonStreamError(f"{problem} (line {line})")
