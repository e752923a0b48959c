"""An agent's attributes: the (name, value) pairs by which it is found, and their updates.

They are one system record per agent, which is versioned, inherited and erased like a key. A client
sends an `AttributesUpdate`, and the commit resolves it into the `Attributes` that are stored.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from statehouse_server.core import limits

Pair = tuple[str, str]

OVERFLOW: Final[Pair] = ("overflow", "true")
"""Marks an agent that has lost pairs because they did not fit."""
SORT_KEY_MAX: Final = 2**63 - 1


class Attributes(Struct, frozen=True, array_like=True, gc=False):
    """The stored attributes of an agent. Without pairs, the record is a tombstone."""

    pairs: tuple[Pair, ...] = ()
    sort_key: int = 0


class AttributesUpdate(Struct, frozen=True, gc=False):
    """A change to an agent's attributes. Unlike those, it is encoded as a JSON object."""

    remove: tuple[str, ...] = ()
    """Names that lose all their values."""
    set: tuple[Pair, ...] = ()
    """These replace all values of their names."""
    add: tuple[Pair, ...] = ()
    sort_key: int | None = None
    """None stands for the time of the commit, in microseconds."""
    replace: bool = False
    """Whether to discard the old pairs and the old sort key first."""

    def applied_to(self, old: Attributes, time_us: int) -> Attributes:
        """Returns the new attributes. Only a replacement can lower the sort key.

        If the pairs do not fit, those that were set come first, then the old ones, then the added.
        """
        if self.replace:
            old = Attributes()
        dropped = {*self.remove, *[name for name, _ in self.set]}
        kept = [pair for pair in old.pairs if pair[0] not in dropped]
        pairs = list(dict.fromkeys((*self.set, *kept, *self.add)))
        if len(pairs) > limits.ATTRIBUTES_MAX:
            others = [pair for pair in pairs if pair != OVERFLOW]
            pairs = [*others[: limits.ATTRIBUTES_MAX - 1], OVERFLOW]
        sort_key = time_us if self.sort_key is None else self.sort_key
        return Attributes(tuple(pairs), max(sort_key, old.sort_key))


class AgentQuery(NamedTuple):
    """The conditions of a search. Each range includes its start and excludes its end."""

    namespace: str
    pairs: Sequence[Pair] = ()
    prefix: str = ""
    sort_keys: range = range(SORT_KEY_MAX + 1)
    times_us: range = range(SORT_KEY_MAX + 1)
    after: tuple[int, int, str] | None = None
    """The sort key, commit_ts and name of the last agent of the previous page."""
