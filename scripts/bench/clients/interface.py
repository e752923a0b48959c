"""The interface that each system's benchmark client implements.

Values are raw bytes, so that value encoding is not measured. A system runs only the workloads
listed in its `kinds`.
"""

from typing import Any, ClassVar, Protocol, Self

AGENT = "bench"
HISTORY_AGENT = "history"
HISTORY_KEYS = 100
CONNECTIONS_MAX = 64
"""Pool size for clients that need one connection per call.

PostgreSQL allows 100 by default, and more connections only add contention on a small machine.
"""


def history_key(number: int) -> str:
    """Return the key that event `number` of the replayed history writes."""
    return f"step/{number % HISTORY_KEYS:03}"


class Client(Protocol):
    """An asyncio client of one system."""

    kinds: ClassVar[frozenset[str]]

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *error: object) -> None: ...

    async def commit(self, key: str, value: bytes) -> None:
        """Durably store the value and, if the system keeps history, the event."""

    async def get(self, key: str) -> bytes:
        """Read the current value, linearizably."""

    async def now(self) -> Any:
        """Return the current point in the system's history."""

    async def get_at(self, key: str, point: Any) -> bytes:
        """Read the value as of the point."""

    async def add_history(self, numbers: range, value: bytes) -> None:
        """Append these events to the history. Not measured."""

    async def replay(self, events: int) -> int:
        """Read the whole history and return the total size of its values."""


class BlockingClient(Protocol):
    """A blocking client shared by several threads."""

    def __enter__(self) -> Self: ...

    def __exit__(self, *error: object) -> None: ...

    def commit(self, key: str, value: bytes) -> None:
        """See Client.commit."""


class FailoverClient(Protocol):
    """A client that knows all nodes and fails over when one is lost."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *error: object) -> None: ...

    async def commit(self, key: str, value: bytes) -> None:
        """Like Client.commit, but retried until acknowledged."""
