"""The checksum by which a client learns that its member list is current, without a Status call."""

import zlib
from collections.abc import Iterable


def checksum(client_addresses: Iterable[str]) -> int:
    """Return the value of `ExchangeResponse.members_checksum` for these members."""
    return zlib.crc32("\n".join(sorted(set(client_addresses) - {""})).encode())
