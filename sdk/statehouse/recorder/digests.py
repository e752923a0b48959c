"""Salted digests, which let a run compare values that it does not store."""

import hmac
import json
import re
from hashlib import scrypt
from secrets import token_hex
from string import ascii_lowercase
from typing import Any, Final

PLACEHOLDER: Final = re.compile(r"<redacted:[a-z]{14}>")
"""Letters only, so that a `redact=` function does not mistake it for a number."""

_PLACEHOLDER_LETTERS: Final = 14
_SCRYPT_COST: Final = 2**13
"""Costs 8 MiB and about 20 ms per distinct secret in a run, and per guess by an attacker."""


def new_salt() -> str:
    """Return the salt for a new run."""
    return token_hex(16)


class Digests:
    """The digests of one run."""

    def __init__(self, salt: str) -> None:
        self._salt = salt.encode()
        self._placeholders: dict[str, str] = {}

    def of_bytes(self, content: bytes) -> str:
        """Return the HMAC-SHA-256 of the content, in hexadecimal."""
        return hmac.digest(self._salt, content, "sha256").hex()

    def placeholder(self, secret: Any) -> str:
        """Return what is stored instead of a JSON value; a placeholder is returned unchanged.

        It holds 65 bits of the value's scrypt digest (RFC 7914).
        """
        if isinstance(secret, str) and PLACEHOLDER.fullmatch(secret):
            return secret
        key = self.of_bytes(json.dumps(secret, sort_keys=True).encode())
        if key not in self._placeholders:
            digest = scrypt(key.encode(), salt=self._salt, n=_SCRYPT_COST, r=8, p=1)
            letters = "".join(ascii_lowercase[byte % 26] for byte in digest[:_PLACEHOLDER_LETTERS])
            self._placeholders[key] = f"<redacted:{letters}>"
        return self._placeholders[key]
