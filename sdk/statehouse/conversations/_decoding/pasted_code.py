"""The parts that make code for a reader to paste safe, in every framework.

Such code may be run unread, late or twice. So each decision is a name that the reader must define,
and the code stops if its thread has changed. It asks Statehouse for that, not the framework: a
second question of the same node, or a step of a subgraph, leaves a checkpoint's id as it was.
"""

import json
from typing import Final

_CHANGED: Final = '"the thread has changed since this code was made"'


def check_parts(
    commit_ts: int, diff: str = "await client.diff", *, is_typescript: bool = False
) -> tuple[str, str]:
    """Return the code before and after an agent's id that raises if it changed after a commit.

    `diff` is the expression that calls a client's `diff`.
    """
    if is_typescript:
        return (
            f"if (({diff}(",
            f", {{ a: {commit_ts} }})).keys.length > 0)\n  throw new Error({_CHANGED});\n",
        )
    return f"if {diff}(", f", {commit_ts}):\n    raise RuntimeError({_CHANGED})\n"


def check_of(agent_id: str, parts: tuple[str, str]) -> str:
    """Return the whole check of an agent, given the result of `check_parts`."""
    return json.dumps(agent_id, ensure_ascii=False).join(parts)


def decision_names(name: str, count: int) -> list[str]:
    """Return a name for each decision, so that no answer stands for several."""
    return [name] if count == 1 else [f"{name}{number}" for number in range(1, count + 1)]
