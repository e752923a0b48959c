#!/usr/bin/env python3
"""Starts, stops and breaks a Statehouse cluster on this machine: one process a node, loopback only.

    scripts/local_cluster.py start [--nodes 3] [--base-port 50051] [--data ./local-cluster]
    scripts/local_cluster.py status | stop | wipe
    scripts/local_cluster.py kill 2 | restart 2 | join 4

Node K listens for clients on base port + K - 1, for its peers 1000 above. --base-port 0 takes free
ports. A folder remembers its nodes and ports, so later commands need --data only. `kill` is
SIGKILL; `join 4` starts a node that waits for `statehousectl cluster add`. Exit code 0: done, and
for `start` and `status`: all members serve and the cluster takes writes; 1: not so, and why.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from pathlib import Path

# Until `main` runs, an interruption would be a traceback.
signal.signal(signal.SIGINT, lambda *_: os._exit(130))

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from scripts.environment import use_project_environment  # noqa: E402  # the path is set above

use_project_environment()

from statehouse.testing import ClusterError, LocalCluster  # noqa: E402  # as above
from statehouse.testing.local_cluster import LAYOUT  # noqa: E402  # needs that environment

DEFAULT_BASE_PORT = 50051
DEFAULT_DATA = Path("local-cluster")


def _print_status(cluster: LocalCluster) -> int:
    reports = cluster.reports()
    for report in reports:
        print(report)
    writes = cluster.takes_writes()
    print("the cluster takes writes" if writes else "the cluster takes no writes")
    print(f"export STATEHOUSE_URL={cluster.endpoints}")
    return 0 if writes and all(report.is_up for report in reports) else 1


def _run(arguments: argparse.Namespace) -> int:
    base_port = arguments.base_port
    if not (arguments.data / LAYOUT).exists():
        if arguments.command in ("status", "stop", "kill", "restart"):
            raise ClusterError(
                f"there is no cluster in {arguments.data.resolve()}: --data says where it is, and "
                "`start` makes one"
            )
        base_port = DEFAULT_BASE_PORT if base_port is None else base_port
    cluster = LocalCluster(arguments.data, nodes=arguments.nodes, base_port=base_port)
    match arguments.command:
        case "start":
            cluster.start()
            # It has waited until all served: one that is busy just now is no failure.
            _print_status(cluster)
        case "status":
            return _print_status(cluster)
        case "stop":
            for name in (killed := cluster.stop()):
                print(f"{name} did not stop when asked and was killed", file=sys.stderr)
            return 1 if killed else 0
        case "kill":
            cluster.kill(arguments.number)
        case "restart":
            cluster.restart(arguments.number)
        case "join":
            peer_address = cluster.join(arguments.number)
            print(f"export STATEHOUSE_URL={cluster.endpoints}")
            print(f"statehousectl cluster add {peer_address}")
        case "wipe":
            cluster.wipe()
    return 0


def number(text: str) -> int:
    """Of a node: 2 or n2."""
    return int(text.removeprefix("n"))


def _parser() -> argparse.ArgumentParser:
    shared = argparse.ArgumentParser(add_help=False)
    shared.add_argument("--nodes", type=int, choices=range(1, 10), metavar="1-9")
    shared.add_argument("--base-port", type=int, help="0: free ones")
    shared.add_argument("--data", type=Path, default=DEFAULT_DATA, help="the cluster's folder")
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for name in ("start", "status", "stop", "wipe"):
        commands.add_parser(name, parents=[shared])
    for name in ("kill", "restart", "join"):
        commands.add_parser(name, parents=[shared]).add_argument(
            "number", type=number, choices=range(1, 100), metavar="N"
        )
    return parser


def main() -> int:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        code = _run(_parser().parse_args())
        sys.stdout.flush()
        return code
    except ClusterError as error:
        print(f"local_cluster: {error}", file=sys.stderr)
        return 1
    except BrokenPipeError:
        # `... | head -1` has seen enough; the interpreter must not write the rest at its exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
