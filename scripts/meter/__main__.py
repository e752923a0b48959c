"""Count the bytecodes of an agent's turn, a get and a put, in the nodes and the client.

Exits with status 1 if a count is above the saved one by more than 1% for a turn, or 3% for a get or
a put. Needs Linux, CPython 3.11 with its headers, and a C compiler.
"""

import argparse
import json
import signal
import sys
import tempfile
from pathlib import Path
from typing import Final

from scripts.arguments import nonempty_commit
from scripts.bench.checkout import export
from scripts.bench.run import ROOT
from scripts.meter.processes import Profile, measure, total

SAVED: Final = ROOT / "scripts" / "results" / "meter.json"
_TURN_GROWTH_MAX: Final = 0.01
_CALL_GROWTH_MAX: Final = 0.03
_NOISE_BYTECODES: Final = 50
"""One periodic job more or less is a large part of the smallest counts."""

Counts = dict[str, dict[str, int]]
"""By load and role."""


def grown(counts: Counts, saved: Counts) -> list[str]:
    """Name the counts that have grown by more than is allowed."""
    names = []
    for load, by_role in counts.items():
        growth_max = _TURN_GROWTH_MAX if load == "turn" else _CALL_GROWTH_MAX
        for role, count in by_role.items():
            before = saved[load][role]
            if count - before > max(before * growth_max, _NOISE_BYTECODES):
                names.append(f"{load} in the {role}")
    return names


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/meter.py", description=__doc__)
    parser.add_argument(
        "--top", type=int, default=0, metavar="N", help="list the N costliest functions of each"
    )
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--commit", type=nonempty_commit, help="count this commit instead of the working tree"
    )
    exclusive.add_argument("--save", action="store_true", help="replace the saved counts")
    options = parser.parse_args()
    if sys.platform != "linux" or sys.version_info[:2] != (3, 11):
        parser.error("the counts are those of CPython 3.11 on Linux; run this with that Python")
    return options


def _print_functions(profile: Profile, count: int) -> None:
    for name, cost in sorted(profile.items(), key=lambda item: -item[1].bytecodes)[:count]:
        print(f"{cost.bytecodes:9.0f} in {cost.calls:6.1f} calls  {name}")


def main() -> None:
    options = _options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Ends the processes too.
    with tempfile.TemporaryDirectory(prefix="meter-") as name:
        directory = Path(name)
        checkout = export(options.commit, directory / "checkout") if options.commit else ROOT
        profiles = measure(checkout, directory)
    counts = {
        load: {role: total(profile) for role, profile in by_role.items()}
        for load, by_role in profiles.items()
    }
    saved = json.loads(SAVED.read_text())
    for load, by_role in counts.items():
        for role, count in by_role.items():
            change = count / saved[load][role] - 1
            print(f"{load}, {role}: {count:,} bytecodes, {change:+.2%} from the saved count")
            _print_functions(profiles[load][role], options.top)
    if options.save:
        SAVED.write_text(json.dumps(counts, indent=2) + "\n")
    elif names := grown(counts, saved):
        sys.exit(
            f"meter: these cost more: {', '.join(names)}. Find the cause with --top,"
            " here and with --commit. If the change is worth it, run --save and commit the result"
        )


if __name__ == "__main__":
    main()
