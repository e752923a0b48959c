"""A seeded walk through the commands of scripts/local_cluster.py and changes of the membership.

The walk keeps its own record of the nodes, and compares the script's output with that.
"""

import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
from statehouse.testing.processes import free_base_port

from statehouse import Statehouse
from tests.helpers import members

SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "local_cluster.py"
STEPS = 30
NODES_MAX = 10


class Walk:
    def __init__(self, directory, seed):
        self.directory = directory
        self.random = random.Random(seed)
        self.base_port = free_base_port(NODES_MAX)
        self.members, self.running = {1, 2, 3}, set()
        self.joiners, self.removed = set(), set()
        self.writes = 0

    def script(self, *arguments, exit_code=0):
        command = [sys.executable, SCRIPT, *map(str, arguments), "--data", self.directory]
        command += ["--base-port", str(self.base_port)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        print("$", *arguments, f"\n{result.stdout}{result.stderr}")
        assert result.returncode == exit_code
        return result.stdout + result.stderr

    def client(self):
        addresses = [f"127.0.0.1:{self.base_port + number - 1}" for number in self.members]
        return Statehouse(",".join(addresses))

    def has_quorum(self, voters):
        return 2 * len(voters & self.running) > len(voters)

    def choose(self, numbers):
        return self.random.choice(sorted(numbers))

    def removable(self):
        if len(self.members) <= 2:
            return set()
        return {number for number in self.members if self.has_quorum(self.members - {number})}

    def step(self):
        has_quorum = self.has_quorum(self.members)
        if has_quorum:
            with self.client() as client:
                client.put("walk", f"key {self.writes}", self.writes)
            self.writes += 1
        node_count = len(self.members | self.joiners | self.removed)
        weights = {
            self.start: 1 if has_quorum else 5,
            self.stop: 1 if self.running else 0,
            self.status: 1,
            self.restart: 2,
            self.kill: 1 if self.running else 0,
            self.kill_leader: 1 if has_quorum else 0,
            self.join: 2 if not self.joiners and node_count < NODES_MAX else 0,
            self.add: 5 if has_quorum and self.joiners & self.running else 0,
            self.remove: 3 if has_quorum and self.removable() else 0,
        }
        (command,) = self.random.choices(list(weights), list(weights.values()))
        command()

    def start(self):
        self.check_listing(self.script("start"), self.running | self.members | self.joiners)

    def status(self):
        exit_code = 0 if self.members <= self.running else 1
        self.check_listing(self.script("status", exit_code=exit_code), self.running)

    def check_listing(self, output, running):
        self.running = running
        assert numbers_of(r".* pid ", output) == running
        assert numbers_of(r"\S+  removed", output) == self.removed

    def stop(self):
        self.script("stop")
        self.running = set()

    def restart(self):
        number = self.choose(self.members | self.joiners | self.removed)
        if number in self.removed:
            assert "was removed" in self.script("restart", number, exit_code=1)
        else:
            self.script("restart", number)
            self.running.add(number)

    def kill(self):
        number = self.choose(self.running)
        assert f"killed n{number}, " in self.script("kill", number)
        self.running.remove(number)

    def kill_leader(self):
        number = re.search(r"killed n(\d+), the leader", self.script("kill", "leader"))[1]
        self.running.remove(int(number))

    def join(self):
        number = max(self.members | self.removed) + 1
        self.peer_address = re.search(r"cluster add (\S+)", self.script("join", number))[1]
        self.joiners.add(number)
        self.running.add(number)

    def add(self):
        print("$ cluster add", self.joiners)
        with self.client() as client:
            members.add(client, self.peer_address)
        self.members.add(self.joiners.pop())

    def remove(self):
        number = self.choose(self.removable())
        print("$ cluster remove", number)
        with self.client() as client:
            members.remove(client, f"n{number}")
        self.members.remove(number)
        self.removed.add(number)


def numbers_of(pattern, output):
    """Return the numbers of the nodes whose lines continue with the pattern."""
    return {int(number) for number in re.findall(rf"^n(\d+)  {pattern}", output, re.MULTILINE)}


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2])
def test_the_cluster_starts_with_every_write_after_any_commands(tmp_path, seed):
    walk = Walk(tmp_path / "cluster", seed)
    try:
        walk.start()
        for _ in range(STEPS):
            walk.step()
        walk.stop()
        walk.start()
        with walk.client() as client:
            for number in range(walk.writes):
                assert client.get("walk", f"key {number}") == number
    finally:
        walk.script("wipe")
