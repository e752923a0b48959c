"""Network faults really take effect; otherwise every chaos run would pass trivially."""

import subprocess
import sys

import pytest

from tests.chaos import sandbox
from tests.chaos.network import CLIENTS, Network, address, namespace_command
from tests.helpers.prerequisites import skip_if

PORT = 7000

RECEIVER = f"""
import socket, sys
listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
# SO_RCVBUFFORCE: buffer every packet in case this process stalls.
listener.setsockopt(socket.SOL_SOCKET, 33, 4 << 20)
listener.bind((sys.argv[1], {PORT}))
print("ready", flush=True)
count = 0
while listener.recv(2000) != b"end":
    count += 1
print(count)
"""
SENDER = f"""
import socket, sys, time
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for _ in range(200):
    sender.sendto(b"word" * 250, (sys.argv[1], {PORT}))
    time.sleep(0.001)
"""


def count_delivered(network: Network, source: int, target: int) -> int:
    """Return how many of 200 packets from source reach target, then heal the network."""
    python = [sys.executable, "-c"]
    with subprocess.Popen(
        [*namespace_command(target), *python, RECEIVER, address(target)],
        stdout=subprocess.PIPE,
        text=True,
    ) as receiver:
        receiver.stdout.readline()
        sandbox.command(*namespace_command(source), *python, SENDER, address(target))
        network.heal()
        end = SENDER.replace("range(200)", "range(1)").replace('"word" * 250', '"end"')
        sandbox.command(*namespace_command(source), *python, end, address(target))
        return int(receiver.stdout.readline())


def check_in_sandbox() -> None:
    sandbox.prepare()
    network = Network()
    for number in (1, 2, 3):
        network.add(number)
    assert count_delivered(network, 1, 2) == 200
    network.cut(1, 2)
    assert count_delivered(network, 1, 2) == 0
    network.cut(1, 2)
    assert count_delivered(network, 2, 1) == 0
    network.cut(1, 2)
    assert count_delivered(network, 3, 2) == 200, "other links must be unaffected"
    network.cut(1, 2, bidirectional=False)
    assert count_delivered(network, 2, 1) == 200, "the reverse direction must be unaffected"
    network.cut(1, CLIENTS)
    assert count_delivered(network, 1, CLIENTS) == 0
    network.lose(1, 2, 50)
    assert 60 <= count_delivered(network, 1, 2) <= 140
    network.slow(1, "8kbit")
    assert count_delivered(network, 1, 2) < 100, (
        "a slow link must drop packets when its queue is full"
    )
    assert count_delivered(network, 1, 2) == 200, "healing must remove the rate limit"


@pytest.mark.serial
@pytest.mark.timeout(120)
def test_partitions_loss_and_rate_limits_take_effect_and_heal():
    skip_if(sandbox.missing())
    assert sandbox.run_inside("tests.chaos.test_network", []) == 0
    interfaces = subprocess.run(["ip", "link"], capture_output=True, text=True, check=True).stdout
    assert "plug1" not in interfaces


if __name__ == "__main__":
    check_in_sandbox()
