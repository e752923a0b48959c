"""Decides which metadata of a checkpoint describes its whole thread."""

from collections.abc import Mapping
from typing import Any, Final

SUBAGENT_METADATA: Final = frozenset(
    {
        "lc_agent_name",
        "ls_agent_type",
        "lc_tool_call_id",
        "lc_subagent_tool_call_id",
        "tool_call_id",
    }
)
"""In a subgraph, these say which subagent runs and which tool call started it. As labels, they
would name a thread after its subagents, and make it overflow after about 30 calls."""


def thread_metadata(checkpoint_ns: str, metadata: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the part of a checkpoint's metadata that its thread is labelled with."""
    if not checkpoint_ns:
        return metadata
    return {name: value for name, value in metadata.items() if name not in SUBAGENT_METADATA}
