"""The conventions for the integrations' keys that the node knows too."""

import re
from typing import Final

RESERVED: Final = ".statehouse/"
"""The key prefix of the integrations' shared bookkeeping."""

_HASH_SUFFIX: Final = re.compile(r"%%[0-9a-f]{32}\Z")


def is_shortened(name: str) -> bool:
    """Return whether a name has the suffix that the client's `fit_name` appends."""
    return _HASH_SUFFIX.search(name) is not None
