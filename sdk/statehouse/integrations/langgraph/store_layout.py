"""The agents and keys of the LangGraph store.

The item `key` in the namespace `(a, b, c)` is the key `b/c/:key` of the agent `store/a`, and its
value is the item's value. So any write of that key leaves a valid item.

The attachment has the vectors, and under "langgraph" a JSON object of details, all optional:
"created_at", "updated_at", "has_ttl", "index" (the argument of `put`) and "imported". If the agent
id or the key had to be shortened, there are also "namespace" and "key".
"""

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse._values.names import RESERVED, fit_name, fit_prefix, is_shortened

Namespace = tuple[str, ...]

AGENTS: Final = "store/"
"""The prefix of the store's agent ids."""


def agent_of(namespace: Namespace) -> str:
    """Return the agent of all namespaces with the same first label."""
    return fit_name(AGENTS + "".join(namespace[:1]))


def key_prefix(namespace: Namespace) -> str:
    """Return a key prefix of all items in or below a namespace. Other items may have it too."""
    return fit_prefix(_path(namespace))


def item_address(namespace: Namespace, key: str) -> tuple[str, str]:
    """Return an item's agent id and key."""
    return agent_of(namespace), fit_name(f"{_path(namespace)}:{_quoted(key)}")


def is_item(key: str) -> bool:
    """False for other keys in the store's agents, such as those of a thread with the same id."""
    if key.startswith(RESERVED):
        return False
    return key.rpartition("/")[2].startswith(":") or is_shortened(key)


def has_names_in_record(agent_id: str, key: str) -> bool:
    """Return whether an item's namespace and key cannot be derived from where it is stored."""
    return is_shortened(agent_id) or is_shortened(key)


def item_names(agent_id: str, key: str, details: Mapping[str, Any]) -> tuple[Namespace, str]:
    """Reverse `item_address`. The details only matter if `has_names_in_record`."""
    if "namespace" in details:
        return tuple(details["namespace"]), details["key"]
    path, _, name = key.rpartition(":")
    return (agent_id.removeprefix(AGENTS), *map(unquote, path.split("/")[:-1])), unquote(name)


def memory_name(agent_id: str, key: str) -> str:
    """Name a key as the application does: a store item by its namespace and key."""
    if not (agent_id.startswith(AGENTS) and is_item(key)):
        return f"{agent_id}/{key}"
    labels, name = item_names(agent_id, key, {})
    return "/".join([*labels, name])


def _path(namespace: Namespace) -> str:
    return "".join(f"{_quoted(label)}/" for label in namespace[1:])


def _quoted(name: str) -> str:
    return quote(name, safe=" ~|@")
