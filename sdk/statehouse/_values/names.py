"""Fits a framework's names, of any length and in any script, into keys and agent ids.

A name that the server accepts is never changed. Any other name is truncated, and `%%` and a hash
are appended. That is irreversible, so an integration that lists such names also stores them in a
value.
"""

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote

from statehouse._shared.selection.names import RESERVED as RESERVED
from statehouse._shared.selection.names import is_shortened as is_shortened
from statehouse.limits import NAME_BYTES_MAX

NAMES: Final = f"{RESERVED}names"
"""The key that stores the names which are shortened in its agent's id."""

SUFFIX_BYTES: Final = 34
"""The length of the suffix that `fit_name` appends: `%%` and 128 bits in hexadecimal."""

_SHORTENED_SEGMENT_BYTES: Final = 200
_INVALID_CHARACTERS: Final = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")


def fit_name(name: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Return the name if it is valid and at most this long, and otherwise a shortened form."""
    data = name.encode(errors="surrogatepass")
    if len(data) <= bytes_max and not _INVALID_CHARACTERS.search(name):
        return name
    return hashed_name(name, bytes_max)


def hashed_name(name: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Return the shortened form of a name, even if it is valid."""
    digest = sha256(name.encode(errors="surrogatepass")).hexdigest()
    return f"{fit_prefix(name, bytes_max)}%%{digest[:32]}"


def fit_prefix(prefix: str, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Return the prefix to scan for names that start with `prefix`, even if they were shortened.

    The scan may also return other names.
    """
    data = _INVALID_CHARACTERS.sub("_", prefix[:bytes_max]).encode()
    return data[: bytes_max - SUFFIX_BYTES].decode(errors="ignore")


def fit_segment(quoted: str, bytes_max: int) -> str:
    """Like `fit_name`, for a quoted key segment. Shortening leaves room for the rest of the key."""
    return (
        quoted
        if len(quoted) <= bytes_max
        else fit_name(quoted, min(bytes_max, _SHORTENED_SEGMENT_BYTES))
    )


def name_or_segment(segment: str) -> str:
    """Reverse `fit_segment` where possible. A shortened segment is returned unchanged."""
    return segment if is_shortened(segment) else unquote(segment)


def agent_path(root: str, names: Sequence[str], depth: int) -> str:
    """Return the agent id `<root>/<name>/...`, in a hierarchy of `depth` names."""
    full_path, shortened = _paths(root, names, depth)
    return full_path if len(full_path) <= NAME_BYTES_MAX else shortened


def child_prefixes(root: str, names: Sequence[str], depth: int) -> set[str]:
    """Return the prefixes of all agent ids below `agent_path(root, names, depth)`."""
    return {f"{path}/" for path in _paths(root, names, depth) if len(path) < NAME_BYTES_MAX}


def shortened_names(agent_id: str, names: Sequence[str]) -> dict[str, str]:
    """Return the value of an agent's `NAMES` key: the names of the shortened segments of its id."""
    pairs = zip(agent_id.split("/")[1:], names, strict=True)
    return {segment: name for segment, name in pairs if is_shortened(segment)}


def path_names(agent_id: str, shortened: Mapping[str, str]) -> tuple[str, ...]:
    """Reverse `agent_path`, given the agent's `shortened_names`."""
    return tuple(shortened.get(segment) or unquote(segment) for segment in agent_id.split("/")[1:])


def _paths(root: str, names: Sequence[str], depth: int) -> tuple[str, str]:
    """Return the full path, and a shortened one that leaves room for the deeper levels."""
    full_path = shortened = root
    for level, name in enumerate(names, 1):
        available_bytes = NAME_BYTES_MAX - len(shortened) - 1 - (depth - level) * (SUFFIX_BYTES + 1)
        quoted = quote(name, safe="")
        full_path += f"/{quoted}"
        shortened += f"/{fit_segment(quoted, available_bytes)}"
    return full_path, shortened


def may_have_metadata(key: str, value: object) -> bool:
    """Return False if a record cannot hold a thread's metadata, and so needs no redaction.

    Every integration stores metadata in a reserved key, or under a key or field with that word in
    its name. This test spares most records the decoders, which are slow to import.
    """
    return key.startswith(RESERVED) or "metadata" in key or "metadata" in repr(value)
