"""Reads the text files that users write, such as tables and settings."""

import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, TextIO

_ENCODING: Final = "utf-8-sig"
"""UTF-8, without the byte order mark that Windows programs may put first."""


class NotUtf8Error(ValueError):
    """A file is not UTF-8. The message names the file, the cause and the cure."""

    def __init__(self, name: object, line: int | None = None) -> None:
        place = "" if line is None else f" (line {line})"
        super().__init__(
            f"{name} is not UTF-8 text{place}. It may be UTF-16, which Windows PowerShell's"
            " `>` writes, or in a Windows code page. Save it as UTF-8: in PowerShell, use"
            ' `Out-File -Encoding utf8`, and in Excel, choose "CSV UTF-8"'
        )


def decode(data: bytes, name: object) -> str:
    """Return a file's text without a byte order mark, and with its line ends as they are.

    Raises:
        NotUtf8Error: It has another encoding. The message calls the file `name`.
    """
    try:
        return data.decode(_ENCODING)
    except UnicodeDecodeError as error:
        raise NotUtf8Error(name, error.object.count(b"\n", 0, error.start) + 1) from None


def read_text(path: Path) -> str:
    """Read a file and `decode` it. Raises OSError or NotUtf8Error."""
    return decode(path.read_bytes(), path)


@contextmanager
def open_text(path: Path) -> Iterator[TextIO]:
    """Like `read_text`, for a file that may not fit in memory."""
    with path.open("rb") as file, decoding(file, path) as text:
        yield text


@contextmanager
def decoding(file: IO[bytes], name: object) -> Iterator[TextIO]:
    """Like `open_text`, for a file that is open, and stays so."""
    text = io.TextIOWrapper(file, _ENCODING)
    try:
        yield text
    except UnicodeDecodeError:
        raise NotUtf8Error(name) from None
    finally:
        text.detach()
