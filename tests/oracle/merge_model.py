"""A model of forks and merges that tracks, for each key, every change that an agent has seen.

It has no merge bases, labels or diffs. Of two values, the one whose agent has seen the other wins.
If neither has, there is a conflict, and its resolution is a change too.
"""

from dataclasses import dataclass, field

DELETED = None


@dataclass(frozen=True)
class Cell:
    """The state of one key in one agent."""

    value: int | None = DELETED
    write: int = 0
    """The number of the write that set the value; 0 if there was none."""
    change: int = 0
    """The number of the write, or of a later decision to keep its value."""
    seen: frozenset[int] = frozenset([0])
    """All changes that led here."""


@dataclass
class Agent:
    cells: dict[str, Cell] = field(default_factory=dict)

    def cell(self, key):
        return self.cells.get(key, Cell())

    def write(self, key, number, value):
        self.cells[key] = Cell(value, number, number, self.cell(key).seen | {number})

    def copy(self):
        return Agent(dict(self.cells))

    def values(self):
        return {key: cell.value for key, cell in self.cells.items() if cell.value is not DELETED}


def newer(source, target):
    """Returns the cell whose history includes the other, or None if they are concurrent."""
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
    """The target's cell after a merge; decision: "source" or "target"; None if none is needed."""
    seen = source.seen | target.seen
    winner = newer(source, target) if decision is None else source
    if decision == "target" or winner is None:
        return Cell(target.value, target.write, number, seen | {number})
    return Cell(winner.value, winner.write, winner.change, seen)
