"""Says how much the form of an id proves.

An id is not always a person. Two tenants may each have a user 7, and `orders/7` is named after
neither:

    id                           in several tenants, it is     as a label of a folder, it is
    a UUID, or long and random   one person                    evidence
    serial, such as 7            several people                no evidence
    any other                    several people                evidence
"""

import re
from typing import Final

_UUID: Final = re.compile(r"(?!0{8})[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)
_LONG_WORD: Final = re.compile(r"[0-9A-Za-z]{20,}")
_PIECE: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+|[0-9]+")
_RANDOM_PIECES_MIN: Final = 6
"""`AdaKingOfLovelace1815` has five, and 24 random hexadecimal digits have about twelve."""
_PADDING: Final = "0000"


def is_unique(customer_id: str) -> bool:
    """Return whether an id is random enough that no other tenant has given it to someone else."""
    return bool(_UUID.fullmatch(customer_id)) or any(
        len(_PIECE.findall(word)) >= _RANDOM_PIECES_MIN and _PADDING not in word
        for word in _LONG_WORD.findall(customer_id)
    )


def is_serial(customer_id: str) -> bool:
    """Return whether an id is a number, which an order or an organization may have too."""
    return customer_id.isdecimal()
