"""Count the bytecodes of an agent's turn, in the leader, both followers and the client.

Exits with status 1 if a count is more than 1% above the saved one. Needs Linux, CPython 3.11 with
its headers, and a C compiler.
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
_GROWTH_MAX: Final = 0.01


def grown(counts: dict[str, int], saved: dict[str, int]) -> list[str]:
    """Return the roles whose counts have grown by more than is allowed."""
    return [role for role, count in counts.items() if count > saved[role] * (1 + _GROWTH_MAX)]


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
    counts = {role: total(profile) for role, profile in profiles.items()}
    saved = json.loads(SAVED.read_text())
    for role, count in counts.items():
        print(f"{role}: {count:,} bytecodes, {count / saved[role] - 1:+.2%} from the saved count")
        _print_functions(profiles[role], options.top)
    if options.save:
        SAVED.write_text(json.dumps(counts, indent=2) + "\n")
    elif roles := grown(counts, saved):
        sys.exit(
            f"meter: a turn costs more in the {' and the '.join(roles)}. Find the cause with --top,"
            " here and with --commit. If the change is worth it, run --save and commit the result"
        )


if __name__ == "__main__":
    main()
