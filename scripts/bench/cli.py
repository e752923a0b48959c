"""Benchmarks Statehouse against etcd, PostgreSQL and SQLite where they can do the same work.

The benchmark starts all servers itself, on loopback. Without a SECTION it runs all but the
optional ones. It exits with 1 if a measurement fails; the other sections still run.
"""

import argparse
import importlib
import os
import resource
import signal
import sys
import time
import traceback
from itertools import takewhile
from pathlib import Path
from types import ModuleType
from typing import Final

from scripts.arguments import nonempty_commit, nonempty_path
from scripts.bench import chart, machine, pages, tables
from scripts.bench.errors import SaturatedError, SkippedError
from scripts.bench.results import Report
from scripts.bench.run import DEFAULT_ROUNDS, PEERS, ROOT, Run, log

SECTIONS: Final = {
    "turn": "the turn of a support agent with memories, with and without network latency",
    "saturation": "the turns per second that a cluster serves, and their latency at several rates",
    "follower_reads": 'reads on followers, also with durability="exit"',
    "memories": "a turn among a million memories: warm, after a restart and after a failover",
    "conversations": "a LangGraph turn in conversations of 10 to 200 turns, and after a restart",
    "long_run": "disk and CPU time of a run of 434 model calls, on create_agent and deepagents",
    "typescript": "a LangGraph.js turn through the gateway; needs Node.js",
    "agents": "1,000 LangGraph agents that pause between turns",
    "fleet": "commits and gets of 64 independent clients",
    "tls": "commits of 64 independent clients, with and without TLS",
    "embedded": "embedded mode and SQLite",
    "pages": "listing a page of 10 out of 10,000 items, namespaces or threads",
    "watches": "the CPU time of 5,000 idle watches",
    "history": "current reads, historical reads and replay",
    "chat": "storage size and console load time of a long chat",
    "large_histories": "the history of a long thread; diff, merge and rollback in a large agent",
    "scan": "a text search of 1,000 threads, compared with PostgreSQL's ILIKE",
    "dump": "a dump of 10,000 keys, compared with PostgreSQL's COPY",
    "rerun": "how many past decisions run again per CPU second",
    "expiry": "the time to erase idle threads, and the disk space that deleted ones leave",
    "poisoning": "whether a trace and a repair are exact; downloads an embedding model",
    "rewording": "the same on a bot that rewords, with each judge; downloads that model too",
    "real_model": "the same on a small corpus that a real model wrote; needs no model",
    "trace": "the time of tracing a wrong answer among 10,000 threads of one turn",
    "age": "what grows with a deployment's age and size, beside PostgreSQL with pgvector",
    "deep_agent": "loads of a deep agent's long thread",
    "first_search": "a new worker's filters, searches and queries, beside PostgreSQL with pgvector",
    "search_neighbours": "the commits of a bystander beside eight searches of 200,000 chunks",
    "importing": "an import from PostgreSQL and its repeat",
    "failover": "how long writes are unavailable after the leader fails",
    "capacity": "one node with a large store: memory, restart, backup and more",
    "overload": "goodput and recovery under several times the capacity",
    "tenants": "tenant isolation: the effect of an abusive user on another user",
    "search": "recall and cost of search; needs the LoCoMo data set",
}
OPTIONAL: Final = (
    "memories",
    "capacity",
    "overload",
    "tenants",
    "search",
    "poisoning",
    "rewording",
    "real_model",
    "importing",
    "dump",
    "age",
    "deep_agent",
    "first_search",
    "search_neighbours",
)


def _parser() -> argparse.ArgumentParser:
    sections = [
        f"  {name:<18}{summary}{' (optional)' if name in OPTIONAL else ''}"
        for name, summary in SECTIONS.items()
    ]
    parser = argparse.ArgumentParser(
        usage="scripts/bench.py [SECTION ...] [options]",
        description="\n".join([__doc__, "sections:", *sections]),
        epilog="`scripts/bench.py SECTION --help` also shows the options of that section.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    option = parser.add_argument
    option("--quick", action="store_true", help="one short round with little data")
    option("--rounds", type=int, help="samples of each system (default: 3 to 20)")
    option("--seconds", type=float, help="duration of a sample (default: depends on the section)")
    option("--peers", nargs="*", choices=PEERS, default=PEERS, help="systems to compare with")
    option(
        "--etcd-newer",
        type=lambda text: os.path.abspath(nonempty_path(text)),
        metavar="PATH",
        help="binary of a second etcd version",
    )
    option(
        "--directory",
        type=nonempty_path,
        default=Path("/var/tmp"),
        help="data directory (default: /var/tmp)",
    )
    option(
        "--stores",
        type=nonempty_path,
        help="memories, scan: keep the built stores here, and reuse them",
    )
    option("--build-only", action="store_true", help="memories, scan: only build missing --stores")
    option(
        "--release",
        type=nonempty_commit,
        metavar="COMMIT",
        help="age, deep_agent, first_search: measure it too",
    )
    option("--save", action="store_true", help="save each section's results and update the docs")
    option("--render", action="store_true", help="only update the docs from the saved results")
    option("--show", action="store_true", help="only print the saved results, with every row")
    return parser


def _measure(section: ModuleType, options: argparse.Namespace) -> Report:
    with Run(options, getattr(section, "ROUNDS", DEFAULT_ROUNDS)) as run:
        environment = machine.describe(run.directory)
        rows = list(section.measure(run))
        return Report(rows, environment | run.versions, run.rounds, run.quick)


def _run_section(name: str, section: ModuleType, options: argparse.Namespace) -> bool:
    """Measure, print and save one section. Returns whether it succeeded."""
    log(name)
    started_s = time.monotonic()
    try:
        report = _measure(section, options)
    except SkippedError as error:
        log(f"skipping {name}: {error}")
        return True
    except SaturatedError as error:
        log(f"{name} is not published: {error}")
        return False
    except Exception:
        traceback.print_exc()
        return False
    print(f"## {name}\n\n{tables.section(report)}\n", flush=True)
    if options.save:
        report.save(pages.results_file(ROOT, name))
        pages.update(ROOT)
        if name == "conversations":
            chart.draw(report, ROOT / "docs" / "images" / "conversations.svg")
    log(f"{name} took {time.monotonic() - started_s:.0f} s")
    return True


def _show(names: list[str]) -> int:
    """Print the saved results of these sections, or of all. Returns the exit status."""
    reports = pages.saved_reports(ROOT)
    if missing := [name for name in names if name not in reports]:
        log(f"{missing[0]} has no saved results; measure it with `scripts/bench.py {missing[0]}`")
        return 1
    for name in names or [name for name in SECTIONS if name in reports]:
        print(f"## {name}: {SECTIONS[name]}\n")
        print(tables.section(reports[name]), end="\n\n")
        print(tables.environment({name: reports[name]}), end="\n\n")
    return 0


def main(arguments: list[str]) -> int:
    """Run the command, and return its exit status."""
    parser = _parser()
    requested_names = list(takewhile(lambda argument: not argument.startswith("-"), arguments))
    if unknown := [name for name in requested_names if name not in SECTIONS]:
        parser.error(f"unknown section {unknown[0]}; choose from {', '.join(SECTIONS)}")
    if arguments == ["--render"]:
        pages.update(ROOT)
        return 0
    if arguments[len(requested_names) :] == ["--show"]:
        return _show(requested_names)
    names = requested_names or [name for name in SECTIONS if name not in OPTIONAL]
    sections = {name: importlib.import_module(f"scripts.bench.sections.{name}") for name in names}
    for section in sections.values():
        if hasattr(section, "add_arguments"):
            section.add_arguments(parser)
    options = parser.parse_args(arguments[len(requested_names) :])
    if options.render:
        parser.error("--render takes no other arguments")
    if options.show:
        parser.error("--show takes sections, but no other options")

    # Each of thousands of clients needs a socket. SIGTERM must stop the servers too.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 65_536), files_max))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        failed = [name for name in names if not _run_section(name, sections[name], options)]
    except KeyboardInterrupt:
        return 130
    if failed:
        print(f"bench: these sections failed: {' '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0
