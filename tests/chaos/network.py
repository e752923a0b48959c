"""The network of a chaos run: one namespace per node, connected by a bridge.

Node K has the address 10.77.0.K; clients and the harness use 10.77.0.254 on the bridge. Partitions
and packet loss are nftables rules at the receiver, so each direction can fail independently.
"""

from pathlib import Path

from tests.chaos.sandbox import command

CLIENTS = 254
"""The node number that stands for the harness and all clients in `cut` and `lose`."""

CLIENT_PORT = 50051
PEER_PORT = 51051
FAST_PATH_PORT = 52051
PREFIX = "10.77.0"

OUTSIDE = "outside"
"""The namespace of clients that can reach only the balancer."""
BALANCER_HOST = "10.78.0.1"

_BRIDGE = "br0"
_ALL_PACKETS = 100


class Network:
    """The links between numbered nodes."""

    def __init__(self) -> None:
        self._nodes: set[int] = set()
        self._loss_percent: dict[tuple[int, int], int] = {}
        self._port_rules: dict[int, str] = {}
        command("ip", "link", "set", "lo", "up")
        command("ip", "link", "add", _BRIDGE, "type", "bridge")
        command("ip", "address", "add", f"{address(CLIENTS)}/24", "dev", _BRIDGE)
        command("ip", "link", "set", _BRIDGE, "up")

    def add(self, number: int) -> None:
        """Create a node's namespace and attach it to the bridge. Idempotent."""
        if number in self._nodes:
            return
        name, interface = namespace(number), f"plug{number}"
        command("ip", "netns", "add", name)
        command(
            "ip", "link", "add", interface, "type", "veth", "peer", "name", "eth0", "netns", name
        )
        command("ip", "link", "set", interface, "master", _BRIDGE, "up")
        command("ip", "-n", name, "address", "add", f"{address(number)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            command("ip", "-n", name, "link", "set", device, "up")
        self._nodes.add(number)

    def add_outside(self) -> None:
        """Create the namespace OUTSIDE. Its packets to the nodes are dropped without a reply."""
        command("ip", "netns", "add", OUTSIDE)
        command("ip", "link", "add", "front", "type", "veth", "peer", "eth0", "netns", OUTSIDE)
        command("ip", "address", "add", f"{BALANCER_HOST}/24", "dev", "front")
        command("ip", "link", "set", "front", "up")
        command("ip", "-n", OUTSIDE, "address", "add", "10.78.0.2/24", "dev", "eth0")
        command("ip", "-n", OUTSIDE, "link", "set", "eth0", "up")
        command("ip", "-n", OUTSIDE, "route", "add", "default", "via", BALANCER_HOST)
        Path("/proc/sys/net/ipv4/conf/front/forwarding").write_text("0")

    def cut(self, source: int, target: int, *, bidirectional: bool = True) -> None:
        """Drop all packets from source to target, optionally both ways; sockets stay open."""
        self.lose(source, target, _ALL_PACKETS)
        if bidirectional:
            self.lose(target, source, _ALL_PACKETS)

    def lose(self, source: int, target: int, percent: int) -> None:
        """Randomly drop this percentage of the packets from source to target."""
        self._loss_percent[source, target] = percent
        self._filter(target)

    def block_port(self, number: int, port: int, *, replies_only: bool, reset: bool) -> None:
        """Drop the packets to a port of a node, or those from it. `reset` rejects them instead."""
        verdict = "reject with tcp reset" if reset else "drop"
        if replies_only:
            target, match = CLIENTS, f"ip saddr {address(number)} tcp sport {port}"
        else:
            target, match = number, f"tcp dport {port}"
        self._port_rules[target] = f"{match} {verdict}"
        self._filter(target)

    def slow(self, number: int, rate: str) -> None:
        """Limit a node's outbound rate (in tc syntax), queueing for up to 400 ms."""
        shape = ("tbf", "rate", rate, "burst", "16kb", "latency", "400ms")
        command("tc", "-n", namespace(number), "qdisc", "replace", "dev", "eth0", "root", *shape)

    def heal(self) -> None:
        """Remove all partitions, blocked ports, packet loss and rate limits."""
        targets = {target for _, target in self._loss_percent} | self._port_rules.keys()
        self._loss_percent.clear()
        self._port_rules.clear()
        for target in targets:
            self._filter(target)
        for number in self._nodes:
            if "tbf" in command("tc", "-n", namespace(number), "qdisc", "show", "dev", "eth0"):
                command("tc", "-n", namespace(number), "qdisc", "del", "dev", "eth0", "root")

    def _filter(self, target: int) -> None:
        """Atomically replace the target's drop rules."""
        rules = [
            f"ip saddr {address(source)} {_random_match(percent)} drop"
            for (source, destination), percent in self._loss_percent.items()
            if destination == target
        ]
        table = [
            "table inet chaos {}",
            "delete table inet chaos",
            "table inet chaos {",
            "chain arriving {",
            "type filter hook input priority 0",
            *rules,
            self._port_rules.get(target, ""),
            "}",
            "}",
        ]
        command(*namespace_command(target), "nft", "-f", "-", stdin="\n".join(table) + "\n")


def namespace_command(number: int) -> tuple[str, ...]:
    """Return the command prefix that enters a node's namespace; clients need none."""
    return () if number == CLIENTS else ("nsenter", f"--net=/run/netns/{namespace(number)}")


def namespace(number: int) -> str:
    """The name of a node's network namespace."""
    return f"n{number}"


def address(number: int) -> str:
    """The address of a node, or of the clients."""
    return f"{PREFIX}.{number}"


def _random_match(percent: int) -> str:
    return "" if percent >= _ALL_PACKETS else f"numgen random mod {_ALL_PACKETS} < {percent}"
