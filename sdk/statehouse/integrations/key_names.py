"""Derives key names from content with a keyed hash, whose secret can be erased.

Key names are never erased, and a plain hash of a prompt confirms a guess of it forever. Here a name
is an HMAC-SHA256 under a random secret that is an ordinary value of the same agent. Erasing the
agent erases the secret, and the names that remain then reveal nothing.

An erasure with `before=` removes the secret, which is the oldest value, and leaves newer entries.
To keep those readable, each bytes entry starts with a copy of the secret.
"""

import hmac
from collections.abc import Callable, Sequence
from secrets import token_bytes
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, ConflictError, Get, Scan

RESERVED: Final = ".statehouse/"
"""The prefix of the secret and of the derived names."""
SECRET: Final = f"{RESERVED}secret"
ENTRIES: Final = f"{RESERVED}entry/"
SECRET_BYTES: Final = 32
_ATTEMPTS_MAX: Final = 16


def key_of(secret: bytes, name: str) -> str:
    """Return the storage key for a name."""
    return ENTRIES + hmac.digest(secret, name.encode(errors="surrogatepass"), "sha256").hex()


class HashedKeys:
    """Reads and writes the keys of one agent by names that must not be stored."""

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
        has_copy = entries and isinstance(entries[0].value, bytes)
        return bytes(entries[0].value[:SECRET_BYTES]) if has_copy else b""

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
        write: Callable[[AsyncTransaction, bytes], None],
        **metadata: Any,
    ) -> None:
        """Commit the writes of `write(tx, secret)`, creating the secret if necessary."""
        for attempts_left in reversed(range(_ATTEMPTS_MAX)):
            tx = client.begin_transaction(**metadata)
            stored = await tx.get_state(self._agent_id, SECRET)
            secret = (await self.secret(tx, stored)) or token_bytes(SECRET_BYTES)
            try:
                write(tx, secret)
            except Exception:
                tx.abort()
                raise
            if not stored.exists:
                tx.write(self._agent_id, SECRET, secret)
            try:
                await tx.commit()
                return
            except ConflictError:
                # Another process created the secret, or cleared the agent.
                if not attempts_left:
                    raise
