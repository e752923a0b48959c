"""Retry keys: idempotency keys that are committed as op ids, and so count towards no limit.

See docs/design/gateway.md#retry-keys.
"""

import re
from hashlib import sha256
from typing import Final

from statehouse import errors

PREFIX: Final = "statehouse-retry:"
_FORMAT: Final = re.compile(PREFIX + r"([0-9]{1,16}):[0-9a-f-]{32,64}")


class RetryKey(str):
    """The key of one attempt at a request. Of all transactions with its text, one commits at most.

    Pass it as the `idempotency_key` of a transaction, and of each rerun after a conflict.
    """

    born_at: int
    """A commit_ts that the cluster had reached before the first attempt."""
    sequence = 1
    """The cluster has stored a conflict for every lower sequence number."""

    def part(self, name: str) -> "RetryKey":
        """Return the key for one of several commits of the request."""
        return _retry_key(f"{self}/{name}", self.born_at)

    def secret(self, namespace: str) -> bytes:
        """Return the bytes that the op id's client id is taken from."""
        return self._digest("client", namespace)

    def txn_id(self, namespace: str) -> str:
        """Return the transaction id. Events show it, so it must not reveal the secret."""
        return self._digest("transaction", namespace).hex()[:32]

    def _digest(self, purpose: str, namespace: str) -> bytes:
        return sha256("\0".join((purpose, namespace, self)).encode()).digest()


def parse_key(text: str) -> str:
    """Return a `RetryKey` if the text has its prefix, and otherwise the text."""
    if not text.startswith(PREFIX):
        return text
    if (match := _FORMAT.fullmatch(text)) is None:
        raise errors.InvalidRequestError(
            f"a key that starts with {PREFIX!r} must continue with a commit_ts, a colon and a"
            " random UUID in lower case; nothing was written"
        )
    return _retry_key(text, int(match[1]))


def _retry_key(text: str, born_at: int) -> RetryKey:
    key = RetryKey(text)
    key.born_at = born_at
    return key
