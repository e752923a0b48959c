"""Derives key names from content with a keyed hash, whose secret can be erased.

Key names are never erased, and a plain hash of a prompt confirms a guess of it forever. Here a name
is an HMAC-SHA256 under a random secret that is an ordinary value of the same agent. Erasing the
agent erases the secret, and the names that remain then reveal nothing.

An erasure with `before=` takes the secret, which is the oldest value, and leaves newer entries. So
that these stay readable, an entry of bytes begins with a copy of the secret.
"""

from __future__ import annotations

import hmac
from secrets import token_bytes
from typing import TYPE_CHECKING, Any, Final

from statehouse import ConflictError, Get, Scan

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from statehouse.integrations.clients import Plan

RESERVED: Final = ".statehouse/"
"""The prefix of the secret and of the derived names."""
SECRET: Final = f"{RESERVED}secret"
ENTRIES: Final = f"{RESERVED}entry/"
SECRET_BYTES: Final = 32
_ATTEMPTS_MAX: Final = 16


def key_of(secret: bytes, name: str) -> str:
    """The key that stands for a name."""
    return ENTRIES + hmac.digest(secret, name.encode(errors="surrogatepass"), "sha256").hex()


class HashedKeys:
    """Reads and writes the keys of one agent by names that must not be stored."""

    def __init__(self, agent_id: str) -> None:
        self._agent_id = agent_id
        self._last_secret = b""
        """Saves a call; every read checks that it is still the agent's."""

    def secret(self, reader: Any, stored: Any, **options: Any) -> Plan[bytes]:
        """The secret, given the row of its key; empty if there is none.

        Args:
            reader: The client or the transaction that read the row.
            stored: The row.
            **options: For the read that looks for a copy.
        """
        if stored.exists:
            return bytes(stored.value)
        (entries,) = yield reader.read(Scan(self._agent_id, ENTRIES, limit=1), **options)
        has_copy = entries and isinstance(entries[0].value, bytes)
        return bytes(entries[0].value[:SECRET_BYTES]) if has_copy else b""

    def read(
        self, client: Any, names: Sequence[str], plain_keys: Sequence[str]
    ) -> Plan[tuple[list[Any], list[Any]]]:
        """The rows of the names, and those of other keys, at one commit_ts.

        The read is not part of a transaction, which would store the names of the plain keys.
        """
        secret, at = self._last_secret, None
        while True:
            keys = [SECRET, *(key_of(secret, name) for name in names), *plain_keys]
            stored, *rows = yield client.read(*(Get(self._agent_id, key) for key in keys), at=at)
            at = stored.served_at
            current = self._last_secret = yield from self.secret(client, stored, at=at)
            if current == secret:
                return rows[: len(names)], rows[len(names) :]
            secret = current

    def write(
        self, client: Any, write: Callable[[Any, bytes], None], **metadata: Any
    ) -> Plan[None]:
        """Commits what ``write(tx, secret)`` does, and creates the secret if there is none."""
        for attempts_left in reversed(range(_ATTEMPTS_MAX)):
            tx = client.begin_transaction(**metadata)
            stored = yield tx.get_state(self._agent_id, SECRET)
            secret = (yield from self.secret(tx, stored)) or token_bytes(SECRET_BYTES)
            try:
                write(tx, secret)
            except Exception:
                tx.abort()
                raise
            if not stored.exists:
                tx.write(self._agent_id, SECRET, secret)
            try:
                yield tx.commit()
                return
            except ConflictError:
                # Another process created the secret, or cleared the agent.
                if not attempts_left:
                    raise
