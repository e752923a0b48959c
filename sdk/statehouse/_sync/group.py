# Generated from _async/group.py by scripts/tools/generate_sync.py; do not edit.
"""The base class of the groups of methods, such as `Statehouse.labels`."""

from statehouse._calls.scope import Scope
from statehouse._session.drivers import BlockingSession


class Group:
    """Related methods of a client, which use its connections and its scope."""

    def __init__(self, session: BlockingSession, scope: Scope) -> None:
        self._session = session
        self._scope = scope
