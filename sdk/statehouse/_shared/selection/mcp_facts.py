"""Which records are facts of the MCP server's memory, for the client and a node's keyword search.

The client's `mcp_server/memory.py` describes the format.
"""

import re
from typing import Any, Final

from statehouse._shared.selection.words import text_of

FACT_PREFIX: Final = "fact/"
GENERATED_KEY: Final = re.compile(
    rf"({FACT_PREFIX}|entity/|relation/|/memories/|pending-erasure/)[0-9a-f]{{32}}"
)
"""Keys that are ids, not names: those of facts, and of integrations that may share the agent."""


def fact_in(key: str, value: Any) -> dict[str, Any]:
    """Return the key, value and reason of the fact that a live record holds, or {}."""
    if GENERATED_KEY.fullmatch(key):
        if not key.startswith(FACT_PREFIX):
            return {}
        if isinstance(value, dict) and isinstance(value.get("key"), str):
            return dict(value)
    return {"key": key, "value": value}


def fact_text(key: str, value: Any) -> str | None:
    """Return the text of a fact for a keyword search, or None for any other record."""
    fact = fact_in(key, value)
    return f"{fact['key']}\n{text_of(fact.get('value'))}" if fact else None
