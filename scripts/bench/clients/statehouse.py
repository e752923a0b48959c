"""The Statehouse client, with default settings."""

from contextlib import AbstractAsyncContextManager
from typing import Any

from statehouse import AsyncStatehouse


class Client(AbstractAsyncContextManager["Client"]):
    """See interface.Client."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._client = AsyncStatehouse(endpoint["address"], credentials=endpoint["credentials"])

    async def __aexit__(self, *error: object) -> None:
        await self._client.close()

    async def commit(self, agent: str, key: str, value: bytes) -> None:
        await self._client.put(agent, key, value)

    async def get(self, agent: str, key: str) -> bytes:
        return (await self._client.get_state(agent, key)).value

    async def now(self) -> int:
        return (await self._client.get_state("none", "none")).served_at

    async def get_at(self, agent: str, key: str, point: int) -> bytes:
        return (await self._client.get_state(agent, key, at=point)).value

    async def replay(self, agent: str) -> int:
        size_bytes = 0
        async for event in self._client.replay(agent):
            for operation in event.operations:
                size_bytes += len(operation.value)
        return size_bytes


FailoverClient = Client
"""The regular client finds the new leader and retries with the same idempotency key."""
