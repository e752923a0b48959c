"""Lists the store's namespaces, by skipping from the keys of one to those of the next.

The order is that of the SQL stores: by the labels joined with dots. It differs slightly from the
order of the keys, so a listing stops only when no unread key can belong on its page.
"""

import re
from typing import Final

from langgraph.store.base import ListNamespacesOp

from statehouse import AsyncStatehouse, Scan
from statehouse._toolkit.selecting import list_paths
from statehouse._toolkit.views import pinned_view
from statehouse._values.names import is_shortened
from statehouse.integrations.langgraph._store.filters import matches
from statehouse.integrations.langgraph._store.items import StoredItem
from statehouse.integrations.langgraph._store.reader import keys_of
from statehouse.memories.store_layout import (
    AGENTS,
    Namespace,
    has_names_in_record,
    is_item,
    item_names,
    key_prefix,
)

_DELIMITER: Final = ":"
"""Ends the namespace in an item's key."""
_PAGE_MAX: Final = 1000


async def list_namespaces(
    client: AsyncStatehouse, op: ListNamespacesOp
) -> tuple[list[Namespace], int]:
    """Return a page of the namespaces that have items, and its point."""
    listing = _Listing(client, op)
    await listing.read()
    return sorted(listing.found, key=_rank)[op.offset : op.offset + op.limit], listing.served_at


class _Listing:
    """Collects matching namespaces, truncated to `max_depth`, until the page is certain."""

    def __init__(self, client: AsyncStatehouse, op: ListNamespacesOp) -> None:
        self._client = client
        self._op = op
        self._count: int = op.offset + op.limit
        self._scope = _literal_prefix(op)
        self.found: set[Namespace] = set()
        self.served_at = 0

    async def read(self) -> None:
        """Add at least those namespaces that can be on the page."""
        keys = keys_of(self._scope)
        after, limit = None, min(self._count + 1, _PAGE_MAX)
        while True:
            page = await list_paths(self._client, keys, _DELIMITER, after, limit)
            paths, has_more, self.served_at = page
            self._client = pinned_view(self._client, self.served_at)
            namespaces = [await self._add(agent_id, path) for agent_id, path in paths]
            if not has_more:
                return
            agent_id, path = paths[-1]
            # All namespaces of this agent and of the later ones begin with at least its label.
            if not is_shortened(agent_id) and self._is_full_before(agent_id.removeprefix(AGENTS)):
                return
            key = await self._next_key(agent_id, path, namespaces[-1])
            if key is not None:
                after = agent_id, key
            elif keys.is_agent_prefix:
                after = f"{agent_id} ", ""  # No character of a name sorts before a space.
            else:
                return
            has_skipped = key is None or not key.startswith(path[:-1])
            limit = min(self._count + 1 if has_skipped else 2 * limit, _PAGE_MAX)

    async def _next_key(self, agent_id: str, path: str, last: Namespace | None) -> str | None:
        """Return the key after which to continue in an agent, or None if it has nothing to add."""
        if last and await self._is_page_certain(agent_id, path, last):
            return None
        # ";" follows ":", and "0" follows "/".
        depth = self._op.max_depth
        if last and depth is not None and len(last) >= depth and last[:depth] in self.found:
            subtree = key_prefix(last[:depth])
            if len(subtree) <= len(key_prefix(self._scope)):
                return None
            if not has_names_in_record(agent_id, path) and subtree.endswith("/"):
                return subtree[:-1] + "0"
        return path[:-1] + ";" if path.endswith(_DELIMITER) else path

    def _is_full_before(self, bound: str) -> bool:
        """Return whether the page is complete without the namespaces from `bound` on."""
        if len(self.found) < self._count:
            return False
        return sum(".".join(namespace) < bound for namespace in self.found) >= self._count

    async def _add(self, agent_id: str, path: str) -> Namespace | None:
        """Add the namespace of the keys that begin with a path, if it matches, and return it."""
        if not is_item(path):
            return None
        namespace = item_names(agent_id, path, {})[0]
        if has_names_in_record(agent_id, path):
            rows = await self._client.scan_prefix(agent_id, path, limit=1)
            if not rows:
                return None
            namespace = StoredItem(agent_id, rows[0]).names[0]
        if all(matches(condition, namespace) for condition in self._op.match_conditions or ()):
            self.found.add(namespace[: self._op.max_depth])
        return namespace

    async def _is_page_certain(self, agent_id: str, path: str, namespace: Namespace) -> bool:
        """Return whether the keys after a path cannot change the page.

        Up to its first escaped character, a path sorts like its namespace, with two exceptions:
        `a/:` follows `a/0/:`, and `a/` follows `a-b/`. Those keys are looked up.
        """
        plain = path.partition("%")[0].removesuffix(_DELIMITER)
        bound = min(
            f"{namespace[0]}.{plain.replace('/', '.')}".rstrip("."),
            _rank(namespace[: self._op.max_depth])[0],
        )
        if not self._is_full_before(bound):
            return False
        ends = [0, *(match.end() for match in re.finditer("/", plain))]
        parents = [plain[:end] + _DELIMITER for end in ends if path[end:] < _DELIMITER]
        shorter = [f"{plain[: match.start()]}/" for match in re.finditer("[ -]", plain)]
        scans = [Scan(agent_id, start, limit=1) for start in parents + shorter]
        if len(scans) > _PAGE_MAX:
            return False
        results = await self._client.read(*scans, preview_bytes=0) if scans else []
        for parent, rows in zip(parents, results, strict=False):
            if rows:
                await self._add(agent_id, parent)
        return not any(results[len(parents) :])


def _rank(namespace: Namespace) -> tuple[str, Namespace]:
    return ".".join(namespace), namespace


def _literal_prefix(op: ListNamespacesOp) -> Namespace:
    """Return labels that every matching namespace begins with."""
    for condition in op.match_conditions or ():
        if condition.match_type == "prefix":
            path = tuple(condition.path)
            return path[: path.index("*")] if "*" in path else path
    return ()
