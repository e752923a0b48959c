"""Values that exceed the server's limit: the key holds a reference, and other keys hold the parts.

    <key>                                      {"$statehouse_parts": [token, count, is_json], ...}
    .statehouse/part/<key>%%/<token>/<number>  the value's bytes
    .statehouse/part/<key>%%/<token>/owner     <key>, in full

Each write has a new random token, so parts are immutable and never shared. They are named after
their key, so that an erasure finds the parts of all its versions without reading any of them.
"""

import json
from collections.abc import Sequence
from typing import Any, Final

from statehouse._values.names import RESERVED, fit_name, fit_prefix
from statehouse.errors import LostValueError, ManagedKeyError

PARTS: Final = f"{RESERVED}part/"
REFERENCE: Final = "$statehouse_parts"
OWNER: Final = "owner"

_OWNER_KEY_BYTES_MAX: Final = 960


def is_reference(value: Any) -> bool:
    """Return whether a stored value refers to parts."""
    return isinstance(value, dict) and REFERENCE in value


def parts_of_key(key: str) -> str:
    """Return the key prefix of the parts of all versions of a key."""
    return f"{PARTS}{fit_name(key, _OWNER_KEY_BYTES_MAX)}%%/"


def parts_of_prefix(prefix: str) -> str | None:
    """Return the key prefix of the parts of all keys that start with `prefix`.

    Returns None if `prefix` would be shortened or escaped, and so match other keys' parts too.
    """
    return PARTS + prefix if fit_prefix(prefix, _OWNER_KEY_BYTES_MAX) == prefix else None


def parts_of_token(key: str, token: str) -> str:
    """Return the key prefix of the parts of one write."""
    return f"{parts_of_key(key)}{token}/"


def parts_of_row(row: Any) -> str:
    """Return the key prefix of the parts that a row refers to."""
    return parts_of_token(row.key, row.value[REFERENCE][0])


def upload_of(key: str) -> str:
    """Return the key prefix shared by all parts of the same write."""
    return key[: key.rindex("/") + 1]


def refers_to(row: Any, upload: str) -> bool:
    """Return whether a row refers to the parts with this key prefix."""
    return is_reference(row.value) and parts_of_row(row) == upload


def join(agent_id: str, row: Any, parts: Sequence[Any]) -> Any:
    """Return the JSON value or bytes that a row refers to, given the rows under `parts_of_row`.

    Raises:
        LostValueError: A part was erased or deleted.
    """
    _, count, is_json = row.value[REFERENCE]
    chunks = [part.value for part in parts if not part.key.endswith(OWNER)]
    if len(chunks) != count:
        raise LostValueError(
            f"key {row.key!r} of agent {agent_id!r} cannot be read: {len(chunks)} of its"
            f" {count} parts are left; erase that key too, to read the other items"
        )
    data = b"".join(chunks)
    return json.loads(data) if is_json else data


def decoded(value: Any) -> Any:
    """Return the item in a value. Items that are not valid JSON are stored as bytes."""
    return json.loads(value) if isinstance(value, bytes) else value


def check_no_references(operation: str, agent_id: str, values: dict[str, Any]) -> None:
    """Raise ManagedKeyError if an operation would copy a reference without its parts."""
    for key, value in values.items():
        if operation != "rollback" and is_reference(value):
            raise ManagedKeyError(
                f"key {key!r} of agent {agent_id!r} refers to the parts of a large value, which"
                f" this {operation} would not copy; nothing was written. Instead: fork the agent"
                " at that point, or write the value again through the integration"
            )
