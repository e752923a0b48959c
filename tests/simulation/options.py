"""The parameters that a seed determines: cluster size, limits, network and fault rates.

Every run has its own mix of faults and workloads, so that many runs cover combinations that
scripted tests would miss.
Most runs are short and intense. Some are long, like real operation: they have hundreds of log
compactions, and client sessions that expire because a clock jumped by hours.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random

from statehouse_cluster.network.connection import SEND_QUEUE_BYTES_MAX
from statehouse_cluster.settings import Bounds, Timing

PRODUCTION = Timing()
"""The default timeouts. QUICK and FASTEST are shorter, which causes more elections."""
QUICK = Timing(
    heartbeat_s=0.05,
    election_min_s=0.25,
    election_max_s=0.5,
    early_election_max_s=0.1,
    prevote_retry_s=0.03,
    leader_fallback_s=0.6,
    transfer_s=0.4,
)

FASTEST = replace(QUICK, heartbeat_s=0.03, election_min_s=0.15, election_max_s=0.2)

_COMMON_FAULTS = (
    "kill",
    "kill all",
    "power loss",
    "power loss everywhere",
    "crash at an operation",
    "crash in an install",
    "disk error",
    "failing sync",
    "full disk",
    "low disk space",
    "slow disk",
    "pause",
    "clock jump",
    "partition",
    "one-way partition",
    "isolated leader",
    "leader cut off with a follower",
    "clog",
    "slow links",
    "flapping",
    "broken connections",
    "overtaking connections",
    "users cut off",
    "add a member",
    "add a member unseeded",
    "remove a member",
    "replace a member",
    "wipe a disk",
    "roll back a disk",
    "start a copy",
    "two changes at once",
    "transfer",
)
"""The faults that occur with any workloads."""

FAULTS = (*_COMMON_FAULTS, "reattach a removed disk", "move a member", "low bandwidth")

WORKLOADS = {
    # Users also append, increment and create.
    "atomic-operations": 0.5,
    # Links lose most of their bandwidth, and clients write some large values.
    "bandwidth": 0.35,
    # Followers work in batches, as in production. Otherwise every batch is full at once.
    "batching": 0.85,
    # Clients update attributes, and fork, remove and erase the agents that have them.
    "attributes": 0.25,
    # Clients compete to book the same slots.
    "bookings": 0.25,
    # Clients erase values, remove agents and change roles.
    "erasers": 0.25,
    # Followers serve reads. Otherwise they redirect them to the leader.
    "follower-reads": 0.6,
    # Every other user has the SDK's setting `follower_reads`.
    "follower-reads-setting": 1.0,
    # The clients of "holders" also fork an agent whose values have TTLs.
    "forks": 0.6,
    # Clients hold leases and pause beyond their expiry, and values expire.
    "holders": 0.25,
    # Clients repeat payments under idempotency keys.
    "idempotency-keys": 0.25,
    # Members move to other addresses, and slow leaders step down.
    "maintenance": 0.2,
    # Messages arrive in pieces.
    "pieces": 0.85,
    # Most processes confirm reads on read links. The others use appends, as without one.
    "read-links": 0.85,
    # The disks of removed members come back.
    "reattached-disks": 0.2,
    # Retention rules trim the data of "erasers", and clocks jump often.
    "retention": 0.15,
    # The clients of "holders" also restart the TTLs of values, and replace their attachments.
    "touches": 0.6,
    # Nodes are upgraded and downgraded when they restart.
    "upgrades": 0.2,
    # Clients upload large values, and commit, abandon or erase them.
    "uploads": 0.25,
}
"""What a run can do in addition to reads and writes, and the probability that a seed draws it."""

OPERATION_BYTES = 180
"""The maximum log overhead of one operation, in addition to its value."""

LARGE_VALUE_BYTES = 30_000
"""The size of a large value. Bandwidths and send queues are scaled down to match."""

HELD_LOG_FACTOR = 12
"""The log may grow by this factor while a follower needs it."""

_BATCH_BYTES = (1_000, Bounds().batch_bytes_max, Bounds().batch_bytes_max)

_FAULTS_PER_SECOND_MAX = 5.0
"""At a higher rate the cluster would never recover enough for a fault to matter."""
_OTHER_FAULTS_PER_SECOND_MAX = 1.5
"""The limit for faults other than those that a run focuses on."""


@dataclass(frozen=True)
class Options:
    """The parameters of one run."""

    seed: int
    nodes: int
    adversarial: bool
    """Whether messages are lost, duplicated and reordered. Otherwise the network acts like TCP."""
    rocksdb: bool
    """Whether the state is in RocksDB rather than in memory."""
    timing: Timing
    bounds: Bounds
    segment_bytes: int
    delay_s: tuple[float, float]
    sync_s: float
    """The duration of a sync."""
    snapshot_chunk_bytes: int
    """The size of a snapshot chunk."""
    snapshot_chunk_s: float
    """The maximum time to read, send and write one chunk."""
    window: int
    """How many messages may be in flight on a connection."""
    lost: float
    duplicated: float
    late: float
    """Probabilities per message in adversarial mode. `late_s` is the maximum delay."""
    late_s: float
    faulty_s: float
    """Virtual seconds with faults, before the cluster is healed."""
    rates: dict[str, float]
    """The rate of each kind of fault, per virtual second."""
    fault_s: float
    """The maximum duration of a network fault, full disk or pause."""
    client_rate: float
    """Bursts of requests per virtual second from the clients that bypass the SDK (clients.py)."""
    burst: int
    payload_bytes: int
    read_fraction: float
    users: int
    """The number of SDK users."""
    user_rate: float
    """Requests per user and virtual second, not counting the time spent waiting."""
    transaction_operations_max: int
    workloads: frozenset[str] = frozenset()
    """Keys of WORKLOADS."""
    split: float = 0.0
    """The probability that a message arrives in two pieces, on a link of any bandwidth."""
    send_queue_bytes: int = SEND_QUEUE_BYTES_MAX
    """The size at which the send queue of a link with limited bandwidth is full."""

    def has(self, *workloads: str) -> bool:
        """Whether the run has any of these workloads."""
        return not self.workloads.isdisjoint(_validated(workloads))

    @property
    def offloads_writes(self) -> bool:
        """Whether long disk writes are offloaded, so that nodes serve reads meanwhile."""
        return self.seed % 2 == 1 or self.has("maintenance")

    @property
    def manages_queues(self) -> bool:
        """Whether leaders stop at a full send queue, and reset their links when they step down.

        Otherwise they act like release 0.13.0, with which most runs in seeds.toml were found.
        """
        return self.has("bandwidth", "pieces")

    @property
    def slow_bytes_per_s(self) -> float:
        """A bandwidth at which one large value outlasts the timeouts of leader and followers."""
        return LARGE_VALUE_BYTES / (1.25 * self.timing.leader_fallback_s)

    @property
    def long_bytes(self) -> int:
        """Writes of at least this size count as long."""
        return (1, 300, 3_000)[self.seed % 3]


def _validated(workloads: Iterable[str]) -> frozenset[str]:
    names = frozenset(workloads)
    if unknown := names.difference(WORKLOADS):
        raise ValueError(f"unknown workloads {sorted(unknown)}; choose from {list(WORKLOADS)}")
    return names


def draw(seed: int, workloads: Iterable[str] | None = None) -> Options:
    """Return the options of a seed, with the given workloads or those that it draws.

    The options for given workloads must never change: seeds.toml depends on them. Adding a workload
    or changing a probability does not affect them.
    """
    if workloads is None:
        workloads = (
            name
            for name, probability in WORKLOADS.items()
            if Random(f"{name} {seed}").random() < probability
        )
    options = replace(_draw(Random(f"options {seed}"), seed), workloads=_validated(workloads))
    if options.has("pieces"):
        options = replace(options, split=Random(f"split {seed}").choice((0.02, 0.2, 1.0)))
    if options.has("bandwidth"):
        options = _with_low_bandwidth(options)
    held_bytes = HELD_LOG_FACTOR * options.bounds.journal_bytes_retained_max
    batch_bytes = Random(f"batch {seed}").choice(_BATCH_BYTES) if options.has("batching") else 0
    bounds = replace(options.bounds, journal_bytes_held_max=held_bytes, batch_bytes_max=batch_bytes)
    if options.has("batching"):
        options = _with_batch_timing(options, Random(f"batch timing {seed}"))
    if options.has("reattached-disks"):
        options = _with_reattached_disks(options)
    if options.has("retention"):
        # Retention keeps everything younger than an hour.
        options = replace(options, rates={**options.rates, "clock jump": 1.0})
    if options.has("maintenance"):
        timing = replace(options.timing, slow_sync_s=0.0, slow_leader_s=0.2)
        rates = {**_capped(options.rates, 0.5), "slow disk": 0.3, "move a member": 0.3}
        return replace(
            options, bounds=bounds, timing=timing, rates=rates, fault_s=4.0, faulty_s=25.0
        )
    # Offloading more writes would change the runs in seeds.toml.
    return replace(options, bounds=bounds, timing=replace(options.timing, slow_sync_s=math.inf))


def _draw(random: Random, seed: int) -> Options:
    if random.random() < 0.2:
        return _draw_long_run(random, seed)
    adversarial = random.random() < 0.75
    timing = (
        random.choice((QUICK, QUICK, FASTEST))
        if adversarial or random.random() < 0.3
        else PRODUCTION
    )
    options = _draw_short_run(random, seed, adversarial, timing)
    if not adversarial:
        return options
    return (
        _with_leader_churn(options, random)
        if random.random() < 0.7
        else _with_tiny_log(options, random)
    )


def _draw_short_run(random: Random, seed: int, adversarial: bool, timing: Timing) -> Options:
    frequency = 1.0 if timing is PRODUCTION else random.choice((1.0, 3.0))
    payload_bytes = random.choice((12, 12, 60, 250, 2_000))
    operations_max = random.choice((1, 3))
    client_rate, burst = random.choice(((5.0, 1), (5.0, 4), (15.0, 1), (15.0, 4), (4.0, 20)))
    return Options(
        seed=seed,
        nodes=random.choice((1, 2, 3, 3, 3, 4, 5, 5, 5, 5)),
        adversarial=adversarial,
        rocksdb=random.random() < 0.12,
        timing=timing,
        bounds=_bounds(random, payload_bytes, operations_max),
        segment_bytes=random.choice((600, 3_000, 24_000)),
        delay_s=random.choice(((0.0005, 0.005), (0.001, 0.06), (0.005, 0.06))),
        sync_s=random.choice((0.0, 0.0005, 0.004)),
        snapshot_chunk_bytes=random.choice((4_000, 30_000)),
        snapshot_chunk_s=random.choice((0.002, 0.02, 0.2)),
        window=random.choice((3, 30, 300)),
        lost=random.choice((0.01, 0.05, 0.15)),
        duplicated=random.choice((0.02, 0.1, 0.4)),
        late=random.choice((0.02, 0.05, 0.15)),
        late_s=random.choice((0.5, 2.0, 8.0)),
        faulty_s=40.0 if timing is PRODUCTION else 20.0,
        rates=_rates(random, random.choice((0.1, 0.2, 0.35)), frequency),
        fault_s=random.choice((1.0, 4.0)),
        client_rate=client_rate,
        burst=burst,
        payload_bytes=payload_bytes,
        read_fraction=random.choice((0.1, 0.4)),
        users=random.choice((1, 2, 4)),
        user_rate=random.choice((1.0, 4.0)),
        transaction_operations_max=operations_max,
    )


def _rates(random: Random, probability: float, frequency: float) -> dict[str, float]:
    rates = {
        fault: frequency * random.choice((0.05, 0.15, 0.5))
        for fault in _COMMON_FAULTS
        if random.random() < probability
    }
    return _capped(rates, _FAULTS_PER_SECOND_MAX)


def _capped(rates: dict[str, float], limit: float) -> dict[str, float]:
    """Scale the rates down so that their sum is at most `limit`."""
    total = sum(rates.values())
    return {fault: rate * min(limit / total, 1.0) for fault, rate in rates.items()}


def _draw_long_run(random: Random, seed: int) -> Options:
    """Draw minutes of normal operation with few faults: production timing, TCP mode."""
    options = _draw_short_run(random, seed, False, PRODUCTION)
    client_rate, burst = random.choice(((2.0, 1), (4.0, 2), (1.0, 10)))
    return replace(
        options,
        nodes=random.choice((1, 3, 3, 3, 5, 5)),
        bounds=replace(
            options.bounds,
            journal_bytes_retained_max=random.choice((4_000, 20_000)),
            entries_in_flight_max=256,
            queue_commands_max=8192,
        ),
        delay_s=random.choice(((0.0005, 0.005), (0.001, 0.06))),
        window=300,
        faulty_s=random.choice((120.0, 180.0, 240.0)),
        rates={**_rates(random, random.choice((0.2, 0.35)), 0.2), "clock jump": 0.05},
        client_rate=client_rate,
        burst=burst,
        users=random.choice((2, 4)),
        user_rate=random.choice((0.5, 1.0)),
    )


def _with_tiny_log(options: Options, random: Random) -> Options:
    """Keep the log tiny, so that every lagging follower needs a snapshot."""
    bounds = replace(
        options.bounds,
        entry_commands_max=1,
        entries_in_flight_max=256,
        journal_bytes_retained_max=3_000,
    )
    rates = {"partition": 0.5, "leader cut off with a follower": 1.0, "isolated leader": 0.5}
    return replace(
        options,
        nodes=random.choice((3, 5)),
        rocksdb=False,
        timing=FASTEST,
        rates={**_capped(options.rates, _OTHER_FAULTS_PER_SECOND_MAX), **rates},
        bounds=bounds,
        segment_bytes=600,
        payload_bytes=12,
        fault_s=1.5,
        client_rate=15.0,
        burst=random.choice((4, 12)),
        read_fraction=0.2,
    )


def _with_leader_churn(options: Options, random: Random) -> Options:
    """Combine everything that the rarest interleavings need.

    Leaders are deposed and re-elected while a message is in flight, logs have uncommitted tails,
    and messages carry few entries. With three nodes, processes also restart constantly.
    """
    nodes = random.choice((3, 5, 5))
    rates = {
        "partition": 0.3,
        "leader cut off with a follower": 1.0,
        "transfer": 1.0,
        "pause": 0.2,
        **({"kill": 1.0, "power loss": 1.0} if nodes == 3 else {}),
    }
    bounds = replace(
        _bounds(random, 12, 1),
        entry_commands_max=random.choice((1, 3)),
        entries_in_flight_max=256,
        queue_commands_max=8192,
    )
    return replace(
        options,
        nodes=nodes,
        timing=FASTEST,
        rates={**_capped(options.rates, _OTHER_FAULTS_PER_SECOND_MAX), **rates},
        bounds=bounds,
        payload_bytes=12,
        transaction_operations_max=1,
        duplicated=random.choice((0.1, 0.4)),
        late=0.15,
        late_s=random.choice((2.0, 6.0)),
        fault_s=1.5,
        client_rate=15.0,
        burst=random.choice((2, 8)),
        read_fraction=0.4,
        users=1,
    )


def _with_batch_timing(options: Options, random: Random) -> Options:
    """Vary how soon batching ends, so that it also happens on slow links and between reads."""
    timing = replace(
        options.timing,
        hedge_s=random.choice((PRODUCTION.hedge_s, options.timing.heartbeat_s)),
        follower_read_s=random.choice((0.0, 0.05, PRODUCTION.follower_read_s)),
    )
    return replace(options, timing=timing)


def _with_low_bandwidth(options: Options) -> Options:
    """Make room for large values in entries, and let two of them fill a send queue."""
    entry_bytes_max = max(options.bounds.entry_bytes_max, LARGE_VALUE_BYTES + OPERATION_BYTES)
    return replace(
        options,
        bounds=replace(options.bounds, entry_bytes_max=entry_bytes_max),
        send_queue_bytes=2 * LARGE_VALUE_BYTES,
        rates={**options.rates, "low bandwidth": 0.5},
    )


def _with_reattached_disks(options: Options) -> Options:
    """Make members lose disks, be replaced under the same name and address, and get them back."""
    rates = {
        "leader cut off with a follower": 0.5,
        "wipe a disk": 0.5,
        "add a member": 2.0,
        "reattach a removed disk": 1.0,
    }
    return replace(
        options,
        nodes=max(options.nodes, 3),
        fault_s=1.5,
        rates={**_capped(options.rates, _OTHER_FAULTS_PER_SECOND_MAX / 3), **rates},
    )


_EXPIRATION_BYTES_MAX = 1024
"""The maximum size of a command that expires all values and leases of a run."""


def _bounds(random: Random, payload_bytes: int, operations_max: int) -> Bounds:
    # As in production, pysyncobj must never need to split an entry.
    transaction_bytes = (payload_bytes + OPERATION_BYTES) * operations_max
    return Bounds(
        entry_commands_max=random.choice((1, 3, 64)),
        # Messages carry either few entries or many.
        entry_bytes_max=max(
            transaction_bytes * random.choice((1, 1, 3, 20)), _EXPIRATION_BYTES_MAX
        ),
        entries_in_flight_max=random.choice((2, 16, 256)),
        queue_commands_max=random.choice((8, 64, 8192)),
        apply_entries_max=random.choice((1, 3, 64)),
        journal_bytes_retained_max=random.choice((3_000, 12_000, 80_000, 800_000)),
    )
