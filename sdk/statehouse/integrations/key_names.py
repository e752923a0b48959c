"""Derives key names from content with a keyed hash, whose secret can be erased.

Key names are never erased, and a plain hash of a prompt confirms a guess of it forever. Here a name
is an HMAC-SHA256 under a random secret that is an ordinary value of the same agent. Erasing the
agent erases the secret, and the names that remain then reveal nothing.

An erasure with `before=` removes the secret, which is the oldest value, and leaves newer entries.
To keep those readable, each bytes entry starts with a copy of the secret.
"""

import hmac
from collections.abc import Awaitable, Callable, Sequence
from secrets import token_bytes
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan
from statehouse._values.names import RESERVED
from statehouse._values.parts import is_reference
from statehouse.integrations._base.large_values import ValueWriter, transact

SECRET: Final = f"{RESERVED}secret"
ENTRIES: Final = f"{RESERVED}entry/"
SECRET_BYTES: Final = 32
_ATTEMPTS_MAX: Final = 16


def key_of(secret: bytes, name: str) -> str:
    """Return the storage key for a name."""
    return ENTRIES + hmac.digest(secret, name.encode(errors="surrogatepass"), "sha256").hex()


def start_of(value: Any) -> bytes:
    """Return an entry's bytes. For a large entry, return the header stored in its reference."""
    if is_reference(value):
        return bytes.fromhex(value.get("start", ""))
    return value if isinstance(value, bytes) else b""


class HashedKeys:
    """Reads and writes one agent's entries under hashed keys, so their names are not stored."""

    def __init__(self, agent_id: str) -> None:
        self._agent_id = agent_id
        self._last_secret = b""
        """Cached to save a round trip. Every read checks that it is still current."""

    async def secret(
        self, reader: AsyncStatehouse | AsyncTransaction, stored: Any, **options: Any
    ) -> bytes:
        """Return the agent's secret, or b"" if it has none.

        Args:
            reader: The client or transaction that read `stored`.
            stored: The row of the secret's key.
            **options: Passed to the read that looks for a copy of the secret.
        """
        if stored.exists:
            return bytes(stored.value)
        (entries,) = await reader.read(Scan(self._agent_id, ENTRIES, limit=1), **options)
        return start_of(entries[0].value)[:SECRET_BYTES] if entries else b""

    async def read(
        self, client: AsyncStatehouse, names: Sequence[str], plain_keys: Sequence[str]
    ) -> tuple[list[Any], list[Any]]:
        """Read hashed names and plain keys from one snapshot, and return the rows of each.

        The read is not part of a transaction, which would store the names of the plain keys.
        """
        secret, at = self._last_secret, None
        while True:
            keys = [SECRET, *(key_of(secret, name) for name in names), *plain_keys]
            stored, *rows = await client.read(*(Get(self._agent_id, key) for key in keys), at=at)
            at = stored.served_at
            current = self._last_secret = await self.secret(client, stored, at=at)
            if current == secret:
                return rows[: len(names)], rows[len(names) :]
            secret = current

    async def write(
        self,
        client: AsyncStatehouse,
        write: Callable[[ValueWriter, bytes], Awaitable[None]],
        **metadata: Any,
    ) -> None:
        """Commit the writes of `write(writer, secret)`, creating the secret if necessary."""

        async def attempt(writer: ValueWriter) -> None:
            # This conflicts if another process creates the secret, or clears the agent.
            stored = await writer.tx.get_state(self._agent_id, SECRET)
            secret = (await self.secret(writer.tx, stored)) or token_bytes(SECRET_BYTES)
            await write(writer, secret)
            if not stored.exists:
                writer.tx.write(self._agent_id, SECRET, secret)

        await transact(client, attempt, attempts=_ATTEMPTS_MAX, **metadata)
