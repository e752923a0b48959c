"""A commit's note, and which erasures remove it. The node applies this, and the client checks it.

The note is the commit's `actor`, `reason` and `extra`, without what markers.py keeps. These rules
decide hashes and the results of log entries, so a change needs a new feature level.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Protocol

from msgspec import msgpack

from statehouse._shared.replicated import markers

Extra = tuple[tuple[str, str], ...]
"""The entries of `extra`, sorted by name."""

Fields = tuple[str, str, Extra]
"""Actor, reason and extra."""

ErasableAgents = tuple[tuple[str, bool], ...] | None
"""The agents of a namespace that a user may erase; None for all.

Each pair has a name, and whether it is a whole name instead of a prefix.
"""

EMPTY: Final[Fields] = ("", "", ())
_SYSTEM_PREFIX: Final = "\0"

encode: Final = msgpack.Encoder().encode
"""Encodes a note. The event holds the SHA-256 of a salt, followed by these bytes."""


class Write(Protocol):
    """An operation of a commit."""

    @property
    def namespace(self) -> str: ...

    @property
    def agent_id(self) -> str: ...


def split(actor: str, reason: str, extra: Extra) -> tuple[Fields, Fields]:
    """Return the fields that stay in the event, and the note."""
    if not extra:
        return EMPTY, (actor, reason, extra)
    names = set(markers.kept_names(dict(extra)))
    kept_actor, actor = (actor, "") if "actor" in names else ("", actor)
    kept_reason, reason = (reason, "") if "reason" in names else ("", reason)
    # An application may have its own entry of such a name.
    names -= {"actor", "reason"}
    kept_extra, other_extra = [], []
    for entry in extra:
        if entry[0] in names or entry[0].startswith(markers.PREFIX):
            kept_extra.append(entry)
        else:
            other_extra.append(entry)
    return (kept_actor, kept_reason, tuple(kept_extra)), (actor, reason, tuple(other_extra))


def may_erase(namespace: str, erasable: ErasableAgents, writes: Iterable[Write]) -> bool:
    """Return whether a user may erase every agent that a commit wrote, all in this namespace.

    A cursor that moved in the same commit belongs to no agent, and does not count.
    """
    for write in writes:
        if write.agent_id.startswith(_SYSTEM_PREFIX):
            continue
        if write.namespace != namespace:
            return False
        if erasable is not None and not _includes(erasable, write.agent_id):
            return False
    return True


def _includes(erasable: Sequence[tuple[str, bool]], agent_id: str) -> bool:
    return any(
        agent_id == name if is_exact else agent_id.startswith(name) for name, is_exact in erasable
    )
