"""Protobuf's base-128 varint encoding, for hot paths that serialize without message objects.

See https://protobuf.dev/programming-guides/encoding/#varints.
"""

from functools import lru_cache


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


# Lengths and versions are usually small, and a timestamp's high bits stay the same for minutes.
_SMALL_VARINTS = tuple([_varint(number) for number in range(2048)])
_cached_varint = lru_cache(maxsize=64)(_varint)


def varint(number: int) -> bytes:
    """Encode an integer from 0 to 2**64 - 1."""
    if number < 2048:
        return _SMALL_VARINTS[number]
    if number < 1 << 14:
        return bytes((number & 0x7F | 0x80, number >> 7))
    if number < 1 << 21:
        return bytes((number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80, number >> 14))
    if number < 1 << 28:
        return _varint(number)
    low = (
        number & 0x7F | 0x80,
        number >> 7 & 0x7F | 0x80,
        number >> 14 & 0x7F | 0x80,
        number >> 21 & 0x7F | 0x80,
    )
    return bytes(low) + _cached_varint(number >> 28)
