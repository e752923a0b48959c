"""The interface of each system's client. Values are raw bytes, so encoding is not measured."""

from typing import Any, Final, Protocol, Self

HISTORY_AGENT: Final = "history"


class Client(Protocol):
    """An asyncio client with a connection of its own."""

    def __init__(self, endpoint: dict[str, Any]) -> None: ...

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *error: object) -> None: ...

    async def commit(self, agent: str, key: str, value: bytes) -> None:
        """Durably store the value, and keep the previous ones."""

    async def get(self, agent: str, key: str) -> bytes:
        """Read the current value, linearizably."""

    async def now(self) -> int:
        """Return the current point in the system's history."""

    async def get_at(self, agent: str, key: str, point: int) -> bytes:
        """Read the value as of the point."""

    async def replay(self, agent: str) -> int:
        """Read an agent's history, and return the total size of its values. etcd lacks this."""
