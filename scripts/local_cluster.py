#!/usr/bin/env python3
"""Run a Statehouse cluster on this machine, with one process per node, on loopback only.

    scripts/local_cluster.py start [--nodes 3] [--base-port 50051] [--data ./local-cluster]
    scripts/local_cluster.py status | stop | wipe
    scripts/local_cluster.py kill leader | kill 2 | restart 2 | join 4

Node K listens for clients on base port + K - 1, and for peers on that port + 1000. --base-port 0
picks free ports. The data directory records the nodes and ports, so later commands need only
--data. `kill` sends SIGKILL; `join 4` starts a node that waits for `statehousectl cluster add`.
After `statehousectl cluster remove`, a node is shown as removed, and is never started again.
`wipe` deletes the nodes' data and logs, and leaves other files in the directory alone.
`start` and `status` exit with status 0 only if all members are serving and writes are accepted.
"""

import argparse
import logging
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

# Without this, Ctrl-C during the imports would print a traceback.
signal.signal(signal.SIGINT, lambda *_: os._exit(130))

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from scripts.arguments import nonempty_path  # noqa: E402
from scripts.environment import use_project_environment  # noqa: E402

use_project_environment()

from statehouse.testing import ClusterError, LocalCluster  # noqa: E402
from statehouse.testing.local_cluster import LAYOUT  # noqa: E402

DEFAULT_BASE_PORT = 50051
DEFAULT_DATA = Path("local-cluster")
LEADER = "leader"
ELECTION_TIMEOUT_S = 5.0
ROLES = {
    "leader": "the leader",
    "follower": "a follower",
    "candidate": "a candidate",
    "joiner": "which was waiting to be added",
    "removed": "which had been removed",
}


def _print_url(cluster: LocalCluster) -> None:
    addresses = [node.client_address for node in cluster.nodes if not node.was_removed]
    print(f"export STATEHOUSE_URL={','.join(addresses)}")


def _print_status(cluster: LocalCluster) -> int:
    reports = cluster.reports()
    cluster.update_membership(reports)
    for report in reports:
        print(report)
    writes = cluster.accepts_writes(reports)
    print("the cluster is accepting writes" if writes else "the cluster is not accepting writes")
    _print_url(cluster)
    members = cluster.members
    are_serving = all(report.serving for report in reports if report.node in members)
    return 0 if writes and are_serving else 1


def _kill(cluster: LocalCluster, target: int | str) -> None:
    if target == LEADER:
        # An election may be in progress, as after the previous `kill leader`.
        with suppress(ClusterError):
            cluster.wait(
                lambda reports: cluster.leader(reports) is not None,
                timeout=ELECTION_TIMEOUT_S,
                writes=False,
            )
    reports = cluster.reports()
    cluster.update_membership(reports)
    victim = target if isinstance(target, int) else cluster.leader(reports)
    if victim is None:
        raise ClusterError("there is no leader, so nothing was killed; `start` starts all members")
    cluster.kill(victim)
    status = next((report.status for report in reports if report.node.number == victim), None)
    print(f"killed n{victim}, {ROLES[status.role] if status else 'which did not respond'}")


def _run(arguments: argparse.Namespace) -> int:
    base_port = arguments.base_port
    if not (arguments.data / LAYOUT).exists():
        if arguments.command in ("status", "stop", "kill", "restart", "join"):
            raise ClusterError(
                f"there is no cluster in {arguments.data.resolve()}: pass its directory with "
                "--data, or create one with `start`"
            )
        base_port = DEFAULT_BASE_PORT if base_port is None else base_port
    cluster = LocalCluster(arguments.data, nodes=arguments.nodes, base_port=base_port)
    match arguments.command:
        case "start":
            cluster.start()
            # start() waited until every node was serving, so a briefly busy node is not a failure.
            _print_status(cluster)
        case "status":
            return _print_status(cluster)
        case "stop":
            cluster.update_membership()  # The next `start` has no leader to ask.
            for name in (killed := cluster.stop()):
                print(f"{name} did not stop on SIGTERM and was killed", file=sys.stderr)
            return 1 if killed else 0
        case "kill":
            _kill(cluster, arguments.number)
        case "restart":
            cluster.restart(arguments.number)
            print(cluster.node(arguments.number).report())
        case "join":
            peer_address = cluster.join(arguments.number)
            _print_url(cluster)
            print(f"statehousectl cluster add {peer_address}")
        case "wipe":
            cluster.wipe()
    return 0


def number(text: str) -> int:
    """Parse a node number, given as 2 or n2."""
    digits = text.removeprefix("n")
    if not (digits.isdecimal() and 1 <= int(digits) <= 99):
        raise argparse.ArgumentTypeError(f"{text!r} is not a node's number, from 1 to 99")
    return int(digits)


def number_or_leader(text: str) -> int | str:
    return LEADER if text == LEADER else number(text)


def _parser() -> argparse.ArgumentParser:
    shared = argparse.ArgumentParser(add_help=False)
    shared.add_argument("--nodes", type=int, choices=range(1, 10), metavar="1-9")
    shared.add_argument("--base-port", type=int, help="first client port; 0 picks free ports")
    shared.add_argument(
        "--data", type=nonempty_path, default=DEFAULT_DATA, help="the cluster's directory"
    )
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for name in ("start", "status", "stop", "wipe"):
        commands.add_parser(name, parents=[shared])
    kill = commands.add_parser("kill", parents=[shared])
    kill.add_argument("number", type=number_or_leader, metavar="N|leader")
    for name in ("restart", "join"):
        commands.add_parser(name, parents=[shared]).add_argument("number", type=number, metavar="N")
    return parser


def main() -> int:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    progress = logging.getLogger("statehouse.testing")
    progress.setLevel(logging.INFO)
    progress.addHandler(logging.StreamHandler())
    try:
        code = _run(_parser().parse_args())
        sys.stdout.flush()
        return code
    except ClusterError as error:
        print(f"local_cluster: {error}", file=sys.stderr)
        return 1
    except BrokenPipeError:
        # The reader of the pipe has exited. Stop Python from flushing stdout again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
