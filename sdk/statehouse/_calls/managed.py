"""Key layouts that belong to an integration, and that generic operations must not rewrite.

`merge`, `rollback`, `revert` and `load` treat every key as independent. An integration that spreads
one value over several keys, or that relates keys by the commit that wrote them, would then read a
state that never existed. These operations call `check_unmanaged` before they write.

Layouts are recognized by name alone. That needs no read permission, and works in a process that
never imported the integration. This is the only module of the client that knows about frameworks.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from statehouse._values.parts import is_reference
from statehouse.errors import ManagedKeyError

Operation = Literal["merge", "rollback", "partial rollback", "revert", "load", "edit"]
"""A partial rollback has a prefix. A load fills an empty agent. An edit changes a single key."""


@dataclass(frozen=True, slots=True)
class ManagedKeys:
    """The key layout of one integration.

    Attributes:
        owner: What the keys make up, for the error message.
        keys: A regular expression that matches whole key names.
        alternative: What to do instead of a rejected operation.
        agents: A regular expression that matches the whole name of the agent being written.
        allowed: The operations that leave this layout consistent.
        erased_with_owner: A key prefix whose erasure a reader could not detect, so that it may only
            be erased together with the rest of the layout.
    """

    owner: str
    keys: str
    alternative: str
    agents: str = ".*"
    allowed: frozenset[Operation] = frozenset()
    erased_with_owner: str = ""


PENDING_WRITES: Final = "langgraph/write/"
CHECKPOINTS: Final = "langgraph/checkpoint/"

_WHOLE_AGENT_OPERATIONS: Final[frozenset[Operation]] = frozenset({"rollback", "load"})
_LARGE_VALUE_ALTERNATIVE: Final = (
    "fork the agent at that point, or write the value again through the integration"
)
_UUID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"

MANAGED_KEYS: Final = (
    # A checkpoint's values are read as of the commit that wrote its record.
    ManagedKeys(
        owner="a LangGraph thread",
        keys=r"langgraph/(channel|checkpoint|newest|transcript|write)/.*",
        alternative=(
            "to go back or to copy, fork the thread at that point or invoke the graph with an"
            " earlier checkpoint_id; to change its state, use graph.update_state()"
        ),
        erased_with_owner=PENDING_WRITES,
    ),
    # A conversation is valid at every commit, but not as a mix of two commits.
    ManagedKeys(
        owner="an OpenAI Agents SDK session",
        agents=r"openai-agents/.*",
        keys=r"item/.*",
        allowed=_WHOLE_AGENT_OPERATIONS,
        alternative="fork or roll back the whole agent, or use the session's pop_item/add_items",
    ),
    ManagedKeys(
        owner="a Google ADK session",
        agents=r"google-adk/[^/]*/[^/]*/[^/]*",
        keys=r"session|(digest|event|state|stored)/.*",
        allowed=_WHOLE_AGENT_OPERATIONS,
        alternative="fork or roll back the whole agent, or append an event with a state_delta",
    ),
    ManagedKeys(
        owner="a Claude Agent SDK session",
        agents=r"claude/[^/]*/[^/]*",
        keys=r"summary|(entry|subpath|uuid)/.*",
        allowed=_WHOLE_AGENT_OPERATIONS,
        alternative="fork or roll back the whole agent, or use the SDK's fork_session",
    ),
    # Its agent may have any name. A save that adds messages writes keys under `line/`.
    ManagedKeys(
        owner="a Pydantic AI conversation",
        keys=rf"line/{_UUID}/\d{{12}}|entry/{_UUID}",
        allowed=_WHOLE_AGENT_OPERATIONS,
        alternative="fork or roll back the whole agent, or use the store's branch and fork",
    ),
    # The chunks (parts) of a large value are committed separately from its key.
    ManagedKeys(
        owner="a large value",
        keys=r"\.statehouse/part/.*",
        allowed=_WHOLE_AGENT_OPERATIONS,
        alternative=_LARGE_VALUE_ALTERNATIVE,
    ),
    # An erasure job erases what is older than its own commit, so a copy would erase newer values.
    ManagedKeys(
        owner="a pending erasure job",
        keys=r"(pending-erasure|deleted/[^/]*)/[0-9a-f]{32}",
        alternative=(
            "use a point before or after that delete; if it was interrupted, repeat it first"
        ),
    ),
    # Requests are stored as differences to earlier ones, and the run's key holds the totals.
    ManagedKeys(
        owner="a recorded run",
        keys=r"runs/[^/]+/(recorder|(calls|requests|responses)/\d{6,}|parts/\d{6,}/.*)",
        alternative=(
            "select your own keys with prefix=, roll back the whole agent, or continue from a call"
            " with the recorder's fork()"
        ),
        allowed=_WHOLE_AGENT_OPERATIONS,
    ),
)


def check_unmanaged(operation: Operation, agent_id: str, keys: Iterable[str]) -> None:
    """Check that an operation may write or delete these keys of an agent.

    Raises:
        ManagedKeyError: A key belongs to an integration whose data the operation would corrupt.
    """
    layouts = [
        layout
        for layout in MANAGED_KEYS
        if operation not in layout.allowed and _is_agent_of(layout, agent_id)
    ]
    for key in keys:
        for layout in layouts:
            if re.fullmatch(layout.keys, key, re.DOTALL):
                raise ManagedKeyError(
                    f"key {key!r} of agent {agent_id!r} is part of {layout.owner}, which this"
                    f" {operation} would corrupt; nothing was written. Instead:"
                    f" {layout.alternative}"
                )


def check_no_references(operation: Operation, agent_id: str, values: Mapping[str, Any]) -> None:
    """Check that an operation does not copy a reference to a large value without its parts.

    Raises:
        ManagedKeyError: One of the values, given by key, is such a reference.
    """
    for key, value in values.items():
        if operation not in _WHOLE_AGENT_OPERATIONS and is_reference(value):
            raise ManagedKeyError(
                f"key {key!r} of agent {agent_id!r} refers to the parts of a large value, which"
                f" this {operation} would not copy; nothing was written. Instead:"
                f" {_LARGE_VALUE_ALTERNATIVE}"
            )


def check_erasable(agent_id: str, key_or_prefix: str) -> None:
    """Check that an erasure of this key or prefix cannot change a value unnoticed.

    Raises:
        ManagedKeyError: It selects integration data whose loss a reader could not detect.
    """
    for layout in MANAGED_KEYS:
        protected_prefix = layout.erased_with_owner
        if not protected_prefix or not _is_agent_of(layout, agent_id):
            continue
        # A prefix that is longer than the parent prefix would erase only the protected keys.
        parent_prefix = protected_prefix.rstrip("/").rpartition("/")[0] + "/"
        is_narrow_prefix = protected_prefix.startswith(key_or_prefix) and len(key_or_prefix) > len(
            parent_prefix
        )
        if is_narrow_prefix or key_or_prefix.startswith(protected_prefix):
            raise ManagedKeyError(
                f"{key_or_prefix!r} of agent {agent_id!r} is part of {layout.owner}, which would"
                " read a different state without it; nothing was erased. Instead: erase the whole"
                " agent, or delete through the integration with erase_on_delete=True"
            )


def check_erasable_before(
    agent_id: str, before: int, writes: Iterable[Any], checkpoints: Iterable[Any]
) -> None:
    """Check that erasing what is older than `before` leaves no checkpoint without its writes.

    LangGraph commits in the background, so a pending write may be older than its checkpoint.

    Raises:
        ManagedKeyError: The point lies between a pending write and its checkpoint.
    """
    retained = {row.key.removeprefix(CHECKPOINTS) for row in checkpoints if row.commit_ts >= before}
    for write in writes:
        checkpoint = "/".join(write.key.removeprefix(PENDING_WRITES).split("/")[:2])
        if write.commit_ts < before and checkpoint in retained:
            raise ManagedKeyError(
                f"before={before} is inside a run of the LangGraph thread {agent_id!r}: a"
                f" checkpoint would lose the pending write of commit {write.commit_ts}; nothing was"
                " erased. Instead: choose a point between two runs, or prune the thread with"
                " erase_on_delete=True"
            )


def _is_agent_of(layout: ManagedKeys, agent_id: str) -> bool:
    return re.fullmatch(layout.agents, agent_id, re.DOTALL) is not None
