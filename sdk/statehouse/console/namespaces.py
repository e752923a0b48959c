"""The namespaces that a user may read, which every page offers."""

from statehouse import AsyncStatehouse
from statehouse.console.nodes import Nodes


class Namespaces:
    """The list is read again only if the nodes have reported commits since the last time.

    It thus lags by one poll of the nodes, and most pages need no call for it. A page of a
    namespace that is not listed does not wait for that poll, since the namespace may be new.
    """

    def __init__(self) -> None:
        self.names: list[str] = []
        self._read_after: list[int] | None = None

    async def update(self, client: AsyncStatehouse, nodes: Nodes) -> None:
        """Read the list if it may have changed. A grant is a commit too."""
        commits = [status.commit_ts for status in nodes.up]
        if commits != self._read_after or client.namespace not in self.names:
            await self.read(client)
            self._read_after = commits

    async def read(self, client: AsyncStatehouse) -> list[str]:
        """Read the list now, and return it."""
        self.names = await client.list_namespaces(stale=True)
        return self.names
