"""The base class of the groups of methods, such as `AsyncStatehouse.labels`."""

from statehouse._client.aio.driver import AsyncDriver
from statehouse._client.calls.scope import Scope


class AsyncGroup:
    """Related methods of a client, which use its connections and its scope."""

    def __init__(self, session: AsyncDriver, scope: Scope) -> None:
        self._session = session
        self._scope = scope
