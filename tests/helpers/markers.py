"""Texts that a test plants, and then looks for in a node's files."""

import secrets
import string


def random_letters(length=32):
    """Return lowercase letters. A run of digits would be the same in a text and its folded form."""
    return "".join(secrets.choice(string.ascii_lowercase) for _ in range(length))


def contains_marker(data, marker):
    """Return whether the bytes of files have any part of a random text of 32 or more characters.

    Compression may replace a marker's first or last letters, along with the bytes beside them.
    A search for the whole text would then miss it.
    """
    return any(marker[start : start + 12].encode() in data for start in (0, 10, 20))
