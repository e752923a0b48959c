"""An integration's declaration of the keys that it owns in an agent."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import ClassVar, Literal

from statehouse.errors import InvalidRequestError, ManagedKeyError
from statehouse.models.state import Model

GenericOperation = Literal["merge", "rollback", "partial rollback", "revert", "load", "edit"]
"""An operation that treats every key as independent.

A partial rollback has a prefix. A load fills an empty agent. An edit changes single keys, through
`statehousectl`, the console or `backfill_embeddings`.
"""


@dataclass(frozen=True, slots=True)
class Ownership(Model):
    """Keys that only make sense together, and that generic operations must not rewrite.

    Declare it with `Transaction.own`. It guards against accidents, not against attackers: `put`,
    `delete` and transactions are never checked. All its text together is limited to 4 KiB, and
    cannot be erased.

    Attributes:
        name: What the keys make up, such as "LangGraph thread". An agent has one declaration per
            name.
        keys: Shell-style patterns for whole key names; `*` also matches `/`.
        allows: The operations that leave these keys consistent. By default these are the ones that
            copy all keys from a single commit.
        advice: What to do instead of a rejected operation, for its error message.
        history: Key prefixes that the integration reads as of the commit that wrote another key.
            `statehousectl dump` then includes those earlier values.
        child_prefix: With `parent_prefix`, keys whose loss a reader could not detect. The key
            `<child_prefix><id>/...` can only be erased together with `<parent_prefix><id>`.
        parent_prefix: See `child_prefix`.

    Raises:
        InvalidRequestError: A field that takes several strings was given one.
    """

    kind: ClassVar = "ownership"
    name: str
    keys: Sequence[str]
    allows: Sequence[GenericOperation] = ("rollback", "load")
    advice: str = "fork the agent at that point, or change it through its integration"
    history: Sequence[str] = ()
    child_prefix: str = ""
    parent_prefix: str = ""

    def __post_init__(self) -> None:
        for name in ("keys", "allows", "history"):
            items = getattr(self, name)
            if isinstance(items, str):
                raise InvalidRequestError(f"{name} is the string {items!r:.60}; pass a list")
            object.__setattr__(self, name, tuple(items))

    def covers(self, key: str) -> bool:
        """Return whether this key is one of the owned keys."""
        return any(fnmatchcase(key, pattern) for pattern in self.keys)

    def check(self, operation: GenericOperation, agent_id: str, keys: Iterable[str]) -> None:
        """Check that an operation may write or delete these keys of an agent.

        Args:
            operation: The kind of change.
            agent_id: The agent, for the error message.
            keys: The keys.

        Raises:
            ManagedKeyError: One of the keys is owned, and the operation is not allowed.
        """
        for key in () if operation in self.allows else filter(self.covers, keys):
            raise ManagedKeyError(
                f"key {key!r} of agent {agent_id!r} is part of its {self.name}, which this"
                f" {operation} would corrupt; nothing was written. Instead: {self.advice}"
            )

    def __str__(self) -> str:
        return f"{self.name} owns {', '.join(self.keys) or 'nothing'}"
