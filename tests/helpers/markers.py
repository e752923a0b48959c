"""Texts that a test plants, and then looks for in a node's files."""

import secrets
import string
from contextlib import suppress


def random_letters(length=32):
    """Return lowercase letters. A run of digits would be the same in a text and its folded form."""
    return "".join(secrets.choice(string.ascii_lowercase) for _ in range(length))


def read_files(directory):
    """Return the bytes of all files under a directory, joined together.

    A running node renames and deletes files at any moment, so a listed file may be gone before it
    is read. Such a file is left out.
    """
    contents = []
    for path in directory.rglob("*"):
        if path.is_file():
            with suppress(FileNotFoundError):
                contents.append(path.read_bytes())
    return b"".join(contents)


def contains_marker(data, marker):
    """Return whether the bytes of files have any part of a random text of 32 or more characters.

    Compression may replace a marker's first or last letters, along with the bytes beside them.
    A search for the whole text would then miss it.
    """
    return any(marker[start : start + 12].encode() in data for start in (0, 10, 20))
