"""Warns about a node that is older than this client, or refuses it.

Protobuf drops the fields that a node does not know. So an older node ignores a newer filter, for
example, and returns too much without an error.
"""

import logging
import re
import threading
from typing import Final

from statehouse._shared.version import __version__
from statehouse.errors import ProtocolError

_log = logging.getLogger("statehouse")
_lock: Final = threading.Lock()
_reported_versions: Final[set[str]] = set()


def warn_if_older(name: str, version: str) -> None:
    """Log a warning, once per process and version, if the named node runs an earlier release."""
    release = _minor_release(version)
    if not release or release >= _minor_release(__version__):
        return
    with _lock:
        if version in _reported_versions:
            return
        _reported_versions.add(version)
    _log.warning(
        "node %s runs Statehouse %s, which is older than this client (%s). It ignores options that"
        " it does not know, so results may be wrong. Upgrade the cluster before its clients",
        name,
        version,
        __version__,
    )


def too_old_to(action: str) -> ProtocolError:
    """Return the error for a response that does not confirm an option of its request."""
    return ProtocolError(
        f"this node is older than the client, and cannot {action}; upgrade all nodes before their"
        " clients"
    )


def _minor_release(version: str) -> tuple[int, ...]:
    """Return (0, 7) for "0.7.1", or () for no version. A patch release adds nothing to the API."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})", version)
    return tuple(map(int, match.groups())) if match else ()
