"""The results of a section, and their file format."""

import json
import re
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any, Final, Self

STATEHOUSE: Final = "Statehouse"
OTHER_SYSTEMS: Final = ("etcd", "PostgreSQL", "SQLite")
"""A column whose name starts with one of these is a peer; others are variants of Statehouse."""
RELEASE_COLUMN: Final = re.compile(rf"{STATEHOUSE} \d+\.\d+\.\d+")
"""The name of a column that has an earlier release."""
RELEASE: Final = "Release"
MACHINE_STATE: Final = "Machine at the start"
BUSY: Final = "busy"


@dataclass(frozen=True, slots=True)
class Target:
    """A bound on a row's value, or on its ratio to the column `relative_to`.

    A run prints whether it met its targets, which shows a regression. The docs do not show them.
    """

    bound: float
    relative_to: str | None = None


@dataclass(frozen=True, slots=True)
class Row:
    """One metric, with a value per round in each column. The first column is the subject."""

    name: str
    unit: str
    samples: dict[str, list[float]]
    target: Target | None = None
    higher_is_better: bool = False
    totals: dict[str, int] | None = None
    """For an exact count, what each column's value is out of. A target bounds their sum."""
    is_mean: bool = False
    """Whether such a count is shown, and bounded, after dividing it by its total."""

    @classmethod
    def single(cls, name: str, unit: str, value: float, target: Target | None = None) -> Self:
        """Return a row for one measurement of Statehouse, in which lower is better."""
        return cls(name, unit, {STATEHOUSE: [value]}, target)

    @property
    def values(self) -> list[float]:
        """The samples of the subject."""
        return next(iter(self.samples.values()))

    @property
    def peers(self) -> list[str]:
        """The columns of other systems, except those with a zero, whose ratio is undefined."""
        return [
            column
            for column, values in self.samples.items()
            if column.startswith(OTHER_SYSTEMS) and all(values)
        ]

    def beside_peers(self) -> Self:
        """Return the row without the variants of Statehouse."""
        columns = [next(iter(self.samples)), *self.peers]
        samples = {column: self.samples[column] for column in columns}
        return replace(self, samples=samples)

    def without_releases(self) -> Self:
        """Return the row without the columns of earlier releases."""
        columns = [column for column in self.samples if not RELEASE_COLUMN.fullmatch(column)]
        return replace(self, samples={column: self.samples[column] for column in columns})

    def ratios(self, column: str) -> list[float]:
        """Return the subject's ratio to a column within each round."""
        return [a / b for a, b in zip(self.values, self.samples[column], strict=True)]

    def target_values(self, target: Target) -> list[float] | None:
        """Return the samples that a target bounds, or None if its column was not measured."""
        if self.totals:
            count = sum(map(sum, self.samples.values()))
            return [count / sum(self.totals.values()) if self.is_mean else count]
        column = target.relative_to
        if column is None:
            return self.values
        return self.ratios(column) if column in self.samples else None

    def reaches(self, values: list[float], bound: float) -> bool:
        """Return whether the median is at least as good as the bound."""
        return median(values) >= bound if self.higher_is_better else median(values) <= bound


@dataclass(frozen=True, slots=True)
class Report:
    """The rows of a section, and the conditions under which they were measured."""

    rows: list[Row]
    environment: dict[str, str]
    rounds: int
    quick: bool

    @property
    def caveat(self) -> str:
        """Why the results are less reliable than usual, or ""."""
        if self.quick:
            return "from a `--quick` run, which is too short to rely on"
        is_exact = all(row.totals for row in self.rows)
        is_busy = self.environment.get(MACHINE_STATE) == BUSY
        return "from a busy machine" if is_busy and not is_exact else ""

    def find(self, pattern: str) -> list[Row]:
        """Return the rows whose whole names match. Raises LookupError if there is none."""
        rows = [row for row in self.rows if re.fullmatch(pattern, row.name)]
        if not rows:
            raise LookupError(f"the saved results have no row named {pattern!r}")
        return rows

    def save(self, file: Path) -> None:
        """Write the report as JSON."""
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(asdict(self), indent=1) + "\n")

    @classmethod
    def load(cls, file: Path) -> Self:
        """Read a file that `save` wrote."""
        fields = json.loads(file.read_text())
        rows = [Row(**row | {"target": _load_target(row["target"])}) for row in fields["rows"]]
        return cls(**fields | {"rows": rows})


def _load_target(saved: dict[str, Any] | None) -> Target | None:
    return Target(**saved) if saved else None
