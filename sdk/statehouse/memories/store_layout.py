"""The agents and keys of the LangGraph store.

The item `key` in the namespace `(a, b, c)` is the key `b/c/:key` of the agent `store/a`, and its
value is the item's value. So any write of that key leaves a valid item.

The attachment has the vectors, and under "langgraph" a JSON object of details, all optional:
"created_at", "updated_at", "has_ttl", "index" (the argument of `put`), "users" (the ids that the
writing run named) with their "tenants" (each as NAME=VALUE), "vector_fields" (what LangGraph's SQL
stores call each of the vectors), "imported" with its "origin", and "edited" (by a tool that has no
embedding model). If the agent id or the key had to be shortened, there are also "namespace" and
"key".

People name that item `a/b/c/key`. Percent-encoding keeps such names unambiguous.
"""

import json
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._shared.selection.store_items import DETAILS as DETAILS
from statehouse._shared.selection.store_items import is_item as is_item
from statehouse._values.embedding import Embedding, fields_of, pack
from statehouse._values.names import fit_name, fit_prefix, is_shortened
from statehouse.errors import InvalidRequestError

Namespace = tuple[str, ...]

AGENTS: Final = "store/"
"""The prefix of the store's agent ids."""

STORE_ACTOR: Final = "langgraph"
"""The actor of the store's commits."""
BACKFILL_REASON: Final = "embedding backfill"
"""The reason of the commits that only add embeddings to items."""

WRITER_NAME_CHARS_MAX: Final = 256
"""A write's metadata has this much of the names of the thread and the node that made it."""

USERS: Final = "users"
TENANTS: Final = "tenants"
VECTOR_FIELDS: Final = "vector_fields"


def agent_of(namespace: Namespace) -> str:
    """Return the agent of all namespaces with the same first label."""
    return fit_name(AGENTS + "".join(namespace[:1]))


def key_prefix(namespace: Namespace) -> str:
    """Return a key prefix of all items in or below a namespace. Other items may have it too."""
    return fit_prefix(_path(namespace))


def has_own_prefix(namespace: Namespace) -> bool:
    """Return whether only the items in or below a namespace have its `key_prefix`."""
    return key_prefix(namespace) == _path(namespace)


def entry_prefixes(namespace: Namespace, start: str) -> set[str]:
    """Return the key prefixes of a namespace's children and items whose names begin like this."""
    marks = ("", ":") if start else ("",)
    return {fit_prefix(f"{_path(namespace)}{mark}{_quoted(start)}") for mark in marks}


def item_address(namespace: Namespace, key: str) -> tuple[str, str]:
    """Return an item's agent id and key."""
    return agent_of(namespace), fit_name(f"{_path(namespace)}:{_quoted(key)}")


def has_names_in_record(agent_id: str, key: str) -> bool:
    """Return whether an item's namespace and key cannot be derived from where it is stored."""
    return is_shortened(agent_id) or is_shortened(key)


def item_names(agent_id: str, key: str, details: Mapping[str, Any]) -> tuple[Namespace, str]:
    """Reverse `item_address`. The details only matter if `has_names_in_record`."""
    if "namespace" in details:
        return tuple(details["namespace"]), details["key"]
    path, _, name = key.rpartition(":")
    return (agent_id.removeprefix(AGENTS), *map(_unquoted, path.split("/")[:-1])), _unquoted(name)


def details_in(attachment: bytes) -> dict[str, Any]:
    """Return an item's details. They are empty if it was written without the store."""
    text = (fields_of(attachment) or {}).get(DETAILS)
    details: dict[str, Any] = json.loads(text) if text else {}
    return details


def attachment_of(details: Mapping[str, Any], embedding: Embedding | None) -> bytes:
    """Return the attachment of an item."""
    # Unlike MessagePack, JSON can hold a name with a lone surrogate.
    return pack({DETAILS: json.dumps(details, separators=(",", ":"))}, embedding)


def is_memory(agent_id: str, key: str) -> bool:
    """Return whether a key of any agent is an item of the store."""
    return agent_id.startswith(AGENTS) and is_item(key)


def memory_name(agent_id: str, key: str) -> str:
    """Name a key as the application does: a store item by its namespace and key."""
    if not is_memory(agent_id, key):
        return f"{agent_id}/{key}"
    namespace, item_key = item_names(agent_id, key, {})
    if item_address(namespace, item_key) == (agent_id, key):
        return namespace_name((*namespace, item_key))
    # The key was shortened, or written by another tool, so only its stored form identifies it.
    return f"{namespace_name(namespace[:1])}/{key}"


def memory_address(name: str) -> tuple[str, str]:
    """Reverse `memory_name` for an item. Raises InvalidRequestError if the name has no key."""
    first, slash, rest = name.partition("/")
    if not slash:
        raise InvalidRequestError(
            f"{name!r} is not the name of a memory, such as memories/u217/address"
        )
    if is_item(rest):
        return agent_of((_unquoted(first),)), rest
    *namespace, key = map(_unquoted, name.split("/"))
    return item_address(tuple(namespace), key)


def namespace_name(namespace: Namespace) -> str:
    """Join labels with slashes, escaping whatever would be ambiguous or invisible."""
    return "/".join(map(_escaped, namespace))


def parse_namespace(name: str) -> Namespace:
    """Reverse `namespace_name`. One slash may follow. Raises InvalidRequestError."""
    labels = tuple(map(_unquoted, name.removesuffix("/").split("/"))) if name else ()
    if not all(labels):
        raise InvalidRequestError(f"{name!r} is not a memory namespace, such as memories/u217")
    return labels


def _escaped(label: str) -> str:
    text = "".join(
        _percent_encoded(character)
        if character in "%/" or not character.isprintable()
        else character
        for character in label
    )
    return f"%3A{text[1:]}" if text.startswith(":") else text


def _percent_encoded(character: str) -> str:
    return quote(character, safe="", errors="surrogatepass")


def _path(namespace: Namespace) -> str:
    return "".join(f"{_quoted(label)}/" for label in namespace[1:])


def _quoted(name: str) -> str:
    return quote(name, safe=" ~|@", errors="surrogatepass")


def _unquoted(text: str) -> str:
    try:
        return unquote(text, errors="surrogatepass")
    except UnicodeDecodeError:  # A person or another tool wrote it.
        return unquote(text)
