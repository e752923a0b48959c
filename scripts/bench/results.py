"""The results of a benchmark run, with comparisons and JSON serialization."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, field
from itertools import chain

from scripts.bench.stats import Sample, Spread, spread_of
from scripts.bench.workloads import Workload

FORMAT = 1
_INNERMOST = re.compile(r"\{[^{}]*\}")


class UnknownFormatError(ValueError):
    """The file was written by an incompatible version of the benchmark."""


@dataclass(frozen=True, slots=True)
class System:
    """The version and configuration of a benchmarked system."""

    version: str
    setup: str


@dataclass
class Results:
    """All results of one run. `machine` and `settings` are for display only."""

    machine: dict[str, str]
    settings: dict[str, str]
    systems: dict[str, System] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    samples: dict[str, list[Sample]] = field(default_factory=dict)
    """Per system, in round order."""
    failovers_s: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    """Seconds without commits for each failover, by failure mode and system."""

    def background_cpu(self) -> Spread | None:
        """Return the fraction of CPU that unrelated processes used during measurements."""
        shares = [sample.background_cpu for sample in chain(*self.samples.values())]
        return spread_of(shares) if shares else None

    def workloads(self) -> list[Workload]:
        """Return the workloads that ran, in order of first appearance."""
        return list(dict.fromkeys(sample.workload for sample in chain(*self.samples.values())))

    def spread(self, system: str, workload: Workload, measure: str) -> Spread | None:
        """Return the spread over the rounds, or None if the system did not run the workload."""
        values = self._values(system, workload, measure)
        return spread_of(values) if values else None

    def ratio(
        self, measure: str, ours: tuple[str, Workload], theirs: tuple[str, Workload]
    ) -> Spread | None:
        """Return ours divided by theirs, or None if either is missing.

        The ratio is taken within each round, so that a temporary slowdown of the machine affects
        both sides.
        """
        pairs = zip(self._values(*ours, measure), self._values(*theirs, measure), strict=False)
        ratios = [item / other for item, other in pairs]
        return spread_of(ratios) if ratios else None

    def _values(self, system: str, workload: Workload, measure: str) -> list[float]:
        values = [
            getattr(s, measure) for s in self.samples.get(system, ()) if s.workload == workload
        ]
        return [value for value in values if value is not None]

    def to_json(self) -> str:
        """Serialize with one line per sample."""
        samples = {
            name: [s.to_dict() for s in samples_of_system]
            for name, samples_of_system in self.samples.items()
        }
        document = {"format": FORMAT, **asdict(self), "samples": samples}
        document["left_out"] = document.pop("skipped")
        lines = _INNERMOST.sub(
            lambda item: " ".join(item[0].split()), json.dumps(document, indent=1)
        )
        return lines + "\n"

    @classmethod
    def from_json(cls, text: str) -> Results:
        """Parse saved results; raise UnknownFormatError."""
        document = json.loads(text)
        if document.get("format") != FORMAT:
            raise UnknownFormatError(
                f"the results have format {document.get('format')!r}, "
                f"but this version reads {FORMAT}; run the benchmark again"
            )
        return cls(
            machine=document["machine"],
            settings=document["settings"],
            systems={name: System(**item) for name, item in document["systems"].items()},
            skipped=document["left_out"],
            samples={
                name: [Sample.from_dict(item) for item in samples_of_system]
                for name, samples_of_system in document["samples"].items()
            },
            failovers_s=document["failovers_s"],
        )
