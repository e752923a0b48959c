"""Texts that a test plants, and then looks for in a node's files."""

import secrets
import string


def random_letters(length=32):
    """Return lowercase letters. A run of digits would be the same in a text and its folded form."""
    return "".join(secrets.choice(string.ascii_lowercase) for _ in range(length))
