"""Which parts of a request the access log records: the ids that it names, and never its content."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

ID_LENGTH_MAX: Final = 256
"""In characters. A longer id is cut, and ends with an ellipsis."""
IDS_BYTES_MAX: Final = 8 * 1024
"""For one line. Docker splits a line at 16 KiB, and the caller would choose how the rest begins."""

_BODY_FIELDS: Final = (
    *("agent_id", "new_agent_id", "source", "target", "thread_id", "thread", "chat_id", "run_id"),
    *("memory", "namespace", "namespace_prefix", "key", "prefix"),
)
_QUERY_FIELDS: Final = {
    "id": "agent_id",
    "agent": "agent_id",
    "agent_id": "agent_id",
    "other": "other_agent_id",
    "source": "source",
    "target": "target",
    "run": "run_id",
    "in": "namespace_prefix",
    "key": "key",
    "prefix": "prefix",
}
"""The parameters of the console's pages, of watches and of MCP, with their names in the log."""

Ids = dict[str, str]
"""Names one thing, such as {"agent_id": "store/faq", "key": ":returns"}."""


def ids_in_query(query: Mapping[str, str]) -> Iterator[Ids]:
    """Yield the ids among a URL's parameters."""
    yield {logged: query[name] for name, logged in _QUERY_FIELDS.items() if query.get(name)}


def ids_in_body(request: Any) -> Iterator[Ids]:
    """Yield the ids in a decoded call: its own, or those of each of its keys or operations."""
    for part in (request, *getattr(request, "operations", ())):
        ids = {}
        for name in _BODY_FIELDS:
            if value := getattr(part, name, None):
                # The namespace of a memory is a list of labels.
                ids[name] = value if isinstance(value, str) else "/".join(value)
        if keys := getattr(part, "keys", None):
            yield from (ids | {"key": key} for key in keys)
        else:
            yield ids


def log_fields(namespace: str, named: Iterable[Ids]) -> dict[str, Any]:
    """Return the fields of a line: `namespace`, `ids`, and `ids_omitted` if not all ids fit."""
    logged: list[Ids] = []
    size_bytes = omitted = 0
    for ids in filter(None, named):
        if not omitted:
            shortened = {name: _shortened(value) for name, value in ids.items()}
            size_bytes += len(json.dumps(shortened)) + len(", ")
            if size_bytes <= IDS_BYTES_MAX:
                logged.append(shortened)
                continue
        omitted += 1
    fields = {"namespace": _shortened(namespace), "ids": logged}
    return {**fields, "ids_omitted": omitted} if omitted else fields


def _shortened(name: str) -> str:
    return name if len(name) <= ID_LENGTH_MAX else f"{name[:ID_LENGTH_MAX]}…"
