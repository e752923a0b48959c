"""Starts three nodes and the application, runs them to the end, and adds up their counts."""

import json
import os
import re
import socket
import subprocess
import sys
import sysconfig
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from scripts.bench.checkout import environment
from scripts.meter.scheduler import Scheduler
from scripts.meter.shared import LOADS, SCHEDULER_SOCKET, Shared

_HERE: Final = Path(__file__).parent
_NODES: Final = ("n0", "n1", "n2")


@dataclass
class Cost:
    """Of one function, for each operation. Resuming a generator or coroutine counts as a call."""

    calls: float = 0.0
    bytecodes: float = 0.0


Profile = dict[str, Cost]
"""By file and function."""


def total(profile: Profile) -> int:
    return round(sum(cost.bytecodes for cost in profile.values()))


def measure(checkout: Path, directory: Path) -> dict[str, dict[str, Profile]]:
    """Return the profiles by load and role, for the code in `checkout`. Works in `directory`."""
    include = "-I" + sysconfig.get_path("include")
    compiler = ["cc", "-O2", "-shared", "-fPIC", include, _HERE / "tally.c", "-o", "tally.so"]
    subprocess.run(compiler, cwd=directory, check=True)
    _run(checkout, directory)

    def profile(load: str, *names: str) -> Profile:
        paths = [directory / f"{name}.{load}.json" for name in names]
        return _profile(checkout, paths, LOADS[load])

    *followers, leader = sorted(_NODES, key=lambda name: total(profile("turn", name)))
    roles = {"leader": [leader], "followers": followers, "client": ["client"]}
    return {load: {role: profile(load, *names) for role, names in roles.items()} for load in LOADS}


def _run(checkout: Path, directory: Path) -> None:
    variables = environment(checkout) | {"PYTHONHASHSEED": "0"}
    variables["PYTHONPATH"] += os.pathsep + str(directory)
    shared, log_path = Shared.create(directory), directory / "log"
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        listener.bind(str(directory / SCHEDULER_SOCKET))
        listener.listen(16)
        log, processes = stack.enter_context(log_path.open("w")), {}
        for name, arguments in _arguments().items():
            command = [sys.executable, "-P", "-m", "scripts.meter.participant", name, *arguments]
            process = subprocess.Popen(
                command, cwd=directory, env=variables, stdout=log, stderr=log
            )
            processes[name] = stack.enter_context(process)
            stack.callback(process.kill)
        Scheduler(listener, shared, list(processes.values())).run()
        if processes["client"].poll() != 0:
            sys.exit(f"{log_path.read_text()[-5000:]}\nmeter: a process failed; its log is above")


def _arguments() -> dict[str, list[str]]:
    """Return the arguments of each process, by its name."""
    with ExitStack() as held:

        def free_ports() -> dict[str, int]:
            servers = (held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in _NODES)
            return {name: s.getsockname()[1] for name, s in zip(_NODES, servers, strict=True)}

        ports, peer_ports, fast_ports = free_ports(), free_ports(), free_ports()
    peers = ",".join(f"{name}=127.0.0.1:{port}" for name, port in peer_ports.items())
    nodes = {
        name: [
            f"--name={name}",
            f"--data={name}",
            f"--peers={peers}",
            f"--listen=127.0.0.1:{ports[name]}",
            f"--peer-listen=127.0.0.1:{peer_ports[name]}",
            f"--fast-path-port={fast_ports[name]}",
            "--disk-reserve-mib=64",
            f"--parent-pid={os.getpid()}",
        ]
        for name in _NODES
    }
    return nodes | {"client": [",".join(f"127.0.0.1:{port}" for port in ports.values())]}


def _profile(checkout: Path, paths: list[Path], operations: int) -> Profile:
    profile: Profile = defaultdict(Cost)
    for path in paths:
        for file, function, calls, bytecodes in json.loads(path.read_text()):
            if Path(file).parent == _HERE:
                continue
            name = re.sub(r".*/(site-packages|lib/python3\.\d+)/", "", file)
            cost = profile[f"{name.removeprefix(f'{checkout}/')} {function}"]
            cost.calls += calls / operations
            cost.bytecodes += bytecodes / operations
    return profile
