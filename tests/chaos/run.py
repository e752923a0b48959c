"""Runs one chaos test inside the sandbox and writes report.json.

Started by scripts/faults/chaos.py.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from tests.chaos import sandbox, verdict
from tests.chaos.cluster import Cluster, StateNotReachedError
from tests.chaos.nemesis import BY_KIND, Nemesis
from tests.chaos.network import BALANCER_HOST, CLIENT_PORT, FAST_PATH_PORT, OUTSIDE, Network
from tests.helpers.haproxy import HAProxy

CLIENT_PROCESSES = 2
CLIENTS_PER_PROCESS = 4
SETTLE_TIMEOUT_S = 60.0
CLIENT_EXIT_TIMEOUT_S = 60.0


class Clients:
    """The client processes."""

    def __init__(self, cluster: Cluster, directory: Path, seed: int, rate: float) -> None:
        prefix, endpoints_file = [], cluster.endpoints_file
        if cluster.balancer is not None:
            prefix, endpoints_file = ["nsenter", f"--net=/run/netns/{OUTSIDE}"], directory / "front"
            endpoints_file.write_text(cluster.balancer.address)
        self._processes = [
            subprocess.Popen(
                [
                    *prefix,
                    *(sys.executable, "-m", "tests.chaos.workload", endpoints_file, directory),
                    *(
                        str(number),
                        str(CLIENTS_PER_PROCESS),
                        str(seed),
                        str(rate / CLIENT_PROCESSES),
                    ),
                ],
                stdin=subprocess.PIPE,
            )
            for number in range(CLIENT_PROCESSES)
        ]

    def stop(self) -> Iterator[str]:
        """Stop the clients after their current operation; yield a message for each failure."""
        for number, process in enumerate(self._processes):
            if process.stdin is not None:
                process.stdin.close()
            try:
                code = process.wait(CLIENT_EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                yield f"client process p{number} did not exit: a call is hanging"
            else:
                if code != 0:
                    yield f"client process p{number} exited with code {code}"


def run(arguments: argparse.Namespace) -> verdict.Verdict:
    """Run the test. Misbehavior of the cluster is reported as violations, not raised."""
    sandbox.prepare()
    directory: Path = arguments.directory
    # The nodes and the clients inherit these.
    os.environ["STATEHOUSE_FAST_PATH_PORT"] = str(FAST_PATH_PORT)
    os.environ["STATEHOUSE_FAST_PATH"] = "0" if arguments.transport == "grpc" else "1"
    cluster = Cluster(directory, arguments.nodes, Network(), arguments.mutant, arguments.mixed_with)
    nemesis = Nemesis(cluster, arguments.seed, tuple(arguments.only), directory)
    problems: list[str] = []
    logs: verdict.Logs = {}
    started_s = time.monotonic()
    cleanup = ExitStack()
    try:
        for node in cluster.members:
            cluster.start(node)
        cluster.initialize()
        nemesis.wait_recovered()
        if arguments.balancer:
            cluster.network.add_outside()
            servers = {node.name: node.client_address for node in cluster.members}
            balancer = HAProxy(directory, f"{BALANCER_HOST}:{CLIENT_PORT}", servers)
            cluster.balancer = cleanup.enter_context(balancer)
        clients = Clients(cluster, directory, arguments.seed, arguments.rate)
        try:
            nemesis.wait_busy()
            if arguments.transport != "grpc" and not arguments.balancer:
                cluster.wait_until(
                    _uses_fast_path, "no client uses the fast path", SETTLE_TIMEOUT_S
                )
            nemesis.run(arguments.minutes * 60, arguments.faults_min, arguments.operations_min)
        except StateNotReachedError as error:
            problems.append(f"not recovered: {error}")
        finally:
            problems += clients.stop()
        logs = _settle(cluster)
    except StateNotReachedError as error:
        problems.append(str(error))
    finally:
        cleanup.close()
        cluster.kill_all()
        nemesis.close()
    duration_s = time.monotonic() - started_s
    problems += cluster.violations
    return verdict.evaluate(directory, nemesis.injected, logs, problems, duration_s)


def _uses_fast_path() -> bool:
    return bool(sandbox.command("ss", "-Htn", "state", "established", f"dport = :{FAST_PATH_PORT}"))


def _settle(cluster: Cluster) -> verdict.Logs:
    """Wait until all nodes have the same chain head, then return each node's history."""

    def has_converged() -> bool:
        heads = cluster.heads()
        return len(heads) == len(cluster.members) and len({head[1:] for head in heads}) == 1

    cluster.network.heal()
    cluster.wait_until(has_converged, "the nodes did not converge", SETTLE_TIMEOUT_S)
    logs = {node.name: verdict.read_log(node.client_address) for node in cluster.members}
    for node in cluster.members:
        cluster.stop(node)
        cluster.violations += verdict.broken_chain(node.name, node.data)
    return logs


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser()
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--minutes", type=float, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--nodes", type=int, required=True)
    parser.add_argument("--rate", type=float, required=True)
    parser.add_argument("--faults-min", type=int, required=True)
    parser.add_argument("--operations-min", type=int, required=True)
    parser.add_argument("--balancer", action="store_true")
    parser.add_argument("--transport", required=True)
    parser.add_argument("--mutant", required=True)
    parser.add_argument("--mixed-with", type=Path)
    parser.add_argument("--only", action="append", default=[], choices=sorted(BY_KIND))
    return parser


def main() -> int:
    arguments = _parser().parse_args()
    result = run(arguments)
    (arguments.directory / "report.json").write_text(json.dumps(result.to_dict(), indent=1))
    return 0 if not result.violations else 1


if __name__ == "__main__":
    sys.exit(main())
