"""Reads the text files that users write, such as tables and settings."""

from pathlib import Path


class NotUtf8Error(ValueError):
    """A file is not UTF-8. The message names the file, the cause and the cure."""


def read_text(path: Path) -> str:
    """Return a file's text without a byte order mark, and with its line ends as they are.

    Raises:
        OSError: The file cannot be read.
        NotUtf8Error: It has another encoding.
    """
    try:
        return path.read_bytes().decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise NotUtf8Error(
            f"{path} is not UTF-8 text (line {line}). It may be UTF-16, which Windows PowerShell's"
            " `>` writes, or in a Windows code page. Save it as UTF-8: in PowerShell, use"
            ' `Out-File -Encoding utf8`, and in Excel, choose "CSV UTF-8"'
        ) from None
