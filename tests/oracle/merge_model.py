"""A model of forks and merges that tracks, for each key, every change that an agent has seen.

It has no merge bases, labels or diffs. A value wins if its history includes the other value.
Otherwise there is a conflict, and its resolution counts as a new change.
"""

from dataclasses import dataclass, field

DELETED = None


@dataclass(frozen=True)
class KeyState:
    """The state of one key in one agent."""

    value: int | None = DELETED
    write: int = 0
    """The number of the write that set the value; 0 if there was none."""
    change: int = 0
    """The number of the write, or of a later decision to keep its value."""
    seen: frozenset[int] = frozenset([0])
    """The numbers of all changes in this key's history, and of the merges that joined them."""


@dataclass
class Agent:
    key_states: dict[str, KeyState] = field(default_factory=dict)

    def key_state(self, key):
        return self.key_states.get(key, KeyState())

    def write(self, key, number, value):
        self.key_states[key] = KeyState(value, number, number, self.key_state(key).seen | {number})

    def copy(self):
        return Agent(dict(self.key_states))

    def values(self):
        return {
            key: key_state.value
            for key, key_state in self.key_states.items()
            if key_state.value is not DELETED
        }


def newer(source, target):
    """Returns the key state whose history includes the other, or None if they are concurrent."""
    if source.seen > target.seen:
        return source  # Even with an old value, which the resolution of a conflict has chosen.
    if source.change in target.seen:
        return target
    if target.change in source.seen:
        return source
    knows_source, knows_target = source.write in target.seen, target.write in source.seen
    if knows_source == knows_target:
        return None
    return target if knows_source else source


def is_conflict(source, target):
    """Whether the values differ and neither supersedes the other."""
    return source.value != target.value and newer(source, target) is None


def merge(source, target, decision, number):
    """The target's key state after a merge. `decision` is "source", "target" or None."""
    seen = source.seen | target.seen
    winner = newer(source, target) if decision is None else source
    if decision == "target" or winner is None:
        return KeyState(target.value, target.write, number, seen | {number})
    if seen != winner.seen:
        # Two histories join here. Without this number, the loser would look like a latest change.
        seen |= {number}
    return KeyState(winner.value, winner.write, winner.change, seen)


def latest_common_values(source, target, changes):
    """The values of the latest changes that both have seen. `changes` has key states by number."""
    common = source.seen & target.seen
    older = set().union(*(changes[number].seen - {number} for number in common))
    return [changes[number].value for number in common - older]
