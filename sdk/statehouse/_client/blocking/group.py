# Generated from aio/group.py by scripts/tools/generate_sync.py; do not edit.
"""The base class of the groups of methods, such as `Statehouse.labels`."""

from statehouse._client.blocking.driver import Driver
from statehouse._client.calls.scope import Scope


class Group:
    """Related methods of a client, which use its connections and its scope."""

    def __init__(self, session: Driver, scope: Scope) -> None:
        self._session = session
        self._scope = scope
