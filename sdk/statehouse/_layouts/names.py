"""Fits a framework's names, of any length and in any script, into keys and agent ids.

A name that the engine accepts is never changed, so data of earlier releases stays where it is. Any
other name becomes its own beginning, `%%` and a hash. That cannot be reversed: an integration that
lists such names also stores them in a value.
"""

import re
from hashlib import sha256
from typing import Final

from statehouse.limits import NAME_BYTES_MAX

RESERVED: Final = ".statehouse/"
"""The key prefix of the integrations' shared bookkeeping."""

SUFFIX_BYTES: Final = 34
"""What `fit` adds to the beginning of a name: `%%` and 128 bits in hexadecimal."""

_SUFFIX: Final = re.compile(r"%%[0-9a-f]{32}\Z")
_REJECTED: Final = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")


def fit(name: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Return the name if it is valid and at most this long, and otherwise a shortened form."""
    data = name.encode(errors="surrogatepass")
    if len(data) <= bytes_max and not _REJECTED.search(name):
        return name
    return f"{fit_prefix(name, bytes_max)}%%{sha256(data).hexdigest()[:32]}"


def fit_prefix(prefix: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Return a prefix of `fit(name)` for every name with this prefix. Others may have it too."""
    data = _REJECTED.sub("_", prefix[:bytes_max]).encode()
    return data[: bytes_max - SUFFIX_BYTES].decode(errors="ignore")


def is_shortened(name: str) -> bool:
    """Return whether a name ends as those that `fit` has shortened."""
    return _SUFFIX.search(name) is not None
