"""Clients that upload large values, and commit, abandon, abort or erase them.

Each value has one short part, because the simulated logs are small. Every command is sent again
until it has an outcome, so uploads span failovers, snapshots and duplicates.
"""

from __future__ import annotations

from collections.abc import Generator
from random import Random

from statehouse_cluster.interfaces import Outcome
from statehouse_server.core import codec, large_values, notes, system_records
from statehouse_server.core.keys import SUFFIX_BYTES, Table, latest_key
from statehouse_server.core.large_values import PartAddress
from statehouse_server.core.model import (
    BeginUpload,
    CloseUpload,
    CommitResult,
    Committed,
    Expectation,
    Kind,
    Operation,
    Precondition,
    Submission,
    Transaction,
    UploadCommand,
    UploadPart,
    UploadValue,
)
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE
from tests.simulation.node import SimulatedNode
from tests.simulation.world import World

_CLIENTS = 2
_FULL_RATE_S = 40.0
"""Longer runs upload less often."""
_EMPTY_COMMAND = codec.encode_submission(Submission(0, 0, b""))

Script = Generator[Submission, CommitResult, None]


class Uploaders:
    """All uploading clients."""

    def __init__(self, world: World) -> None:
        count = _CLIENTS if world.options.has("uploads") else 0
        self._world = world
        self._clients = [_Uploader(world, number) for number in range(count)]

    def begin(self) -> None:
        for client in self._clients:
            client.schedule()

    def check(self) -> None:
        """Raise Violation if the leader has a partial value, or parts that belong to nothing."""
        for leader in _leaders(self._world) if self._clients else ():
            with leader.machine.view() as view:
                _check_rows(view)
                for client in self._clients if not leader.machine.head.erasures else ():
                    client.check(view)


def _leaders(world: World) -> list[SimulatedNode]:
    return [node for node in world.nodes.values() if node.raft is not None and node.raft.is_ready()]


def _check_rows(view: StateView) -> None:
    rows, expected = view._rows, set()
    for record, row in rows.forward(Table.RECORDS, b"", b""):
        if large_values.manifest_of(row):
            value_id = rows.get(Table.UPLOADS, record) or b""
            expected.add(large_values.part_key(record[:-SUFFIX_BYTES], value_id, 0))
    for key, row in rows.forward(Table.UPLOADS, large_values.OPEN, large_values.OPEN):
        value, value_id = large_values.decode_open_value(row), key[-large_values.VALUE_ID_BYTES :]
        expected |= {large_values.part_key(value.key, value_id, index) for index in value.received}
    keys = {key for key, _ in rows.forward(Table.PARTS, b"", b"")}
    parts = {key for key in keys if not key.startswith(notes.PREFIX)}  # They share the table.
    if different := expected ^ parts:
        raise Violation(f"these parts are missing, or belong to nothing: {sorted(different)}")


class _Uploader:
    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._random = Random(f"uploader {world.options.seed} {number}")
        self._agent = (
            f"v{number}"  # The users are u1, u2, ..., and transaction ids start with this.
        )
        self._client_id = b"upload%010d" % number
        self._sequence = 0
        self._written: dict[tuple[str, int, int], bytes] = {}
        """The acknowledged values that must be readable, by key, commit_ts and version."""
        self._erased: dict[tuple[str, int, int], bytes] = {}
        self._script = self._run()
        self._submission = next(self._script)

    def schedule(self) -> None:
        world = self._world
        slowdown = 1.0 if world.is_healed else max(1.0, world.options.faulty_s / _FULL_RATE_S)
        world.at(world.now + slowdown * self._random.uniform(0.03, 0.15), self._act)

    def _act(self) -> None:
        for leader in _leaders(self._world)[:1]:
            if leader.machine.head.erasures:
                self._propose(leader, _EMPTY_COMMAND, _Waiter(self, None))
            elif not self._world.is_healed:
                waiter = _Waiter(self, self._submission)
                self._propose(leader, codec.encode_submission(self._submission), waiter)
        self.schedule()

    def _propose(self, leader: SimulatedNode, command: bytes, waiter: _Waiter) -> None:
        leader.requests.append(lambda raft: raft.propose_all([(command, waiter)]))
        leader.wake(self._world.now)

    def on_result(self, submission: Submission | None, result: CommitResult) -> None:
        if submission is self._submission:
            self._submission = self._script.send(result)

    def _run(self) -> Script:
        while True:
            yield from self._upload()

    def _upload(self) -> Script:
        keys = [f"k{self._random.randrange(3)}" for _ in range(self._random.randint(1, 2))]
        parts = [self._random.randbytes(8) for _ in keys]
        manifests = [large_values.single_part_manifest(Kind.BYTES, part) for part in parts]
        row_keys = [latest_key(NAMESPACE, self._agent, key) for key in keys]
        begun = yield self._command(BeginUpload(tuple(map(UploadValue, row_keys, manifests))))
        if not isinstance(begun, Committed):
            return
        upload_id = bytes.fromhex(begun.results[0].key)
        for number, part in enumerate(parts):
            yield self._command(UploadPart(upload_id, number, 0, part))
        ending = self._random.choice(["commit"] * 4 + ["conflict", "abandon", "abort", "erase"])
        if ending == "abandon":
            return
        is_closed = ending == "abort"
        if is_closed:
            yield self._command(CloseUpload(upload_id))
        elif ending == "erase":
            is_closed = yield from self._erase()
        operations = [
            Operation(NAMESPACE, self._agent, key, Kind.LARGE.value, manifest)
            for key, manifest in zip(keys, manifests, strict=True)
        ]
        failing = Precondition(NAMESPACE, self._agent, "never", Expectation.VERSION.value, 1)
        result = yield self._commit(operations, [failing] * (ending == "conflict"), upload_id)
        is_committed = isinstance(result, Committed)
        self._world.count(f"upload: {'committed' if is_committed else 'rejected'}")
        if is_committed and (is_closed or ending == "conflict"):
            raise Violation(f"commit {result.commit_ts} adopted an upload after its {ending}")
        if is_committed:
            for key, version, part in zip(keys, result.versions, parts, strict=True):
                self._written[key, result.commit_ts, version] = part

    def _erase(self) -> Generator[Submission, CommitResult, bool]:
        # Until the outcome is known, these may be readable or not.
        written, self._written = self._written, {}
        erasure = system_records.operation_of(NAMESPACE, self._agent, system_records.Erasure())
        is_erased = isinstance((yield self._commit([erasure], [], None)), Committed)
        self._erased |= written if is_erased else {}
        return is_erased

    def _command(self, command: UploadCommand) -> Submission:
        return Submission(0, 0, b"", upload=command)

    def _commit(
        self, operations: list[Operation], conditions: list[Precondition], upload_id: bytes | None
    ) -> Submission:
        self._sequence += 1
        names = self._client_id, self._sequence, f"{self._agent}-{self._sequence}"
        encoded = codec.encode_transaction(
            Transaction(*names, tuple(operations), tuple(conditions))
        )
        return Submission(self._world.checker.max_seen_ts, 0, encoded, upload=upload_id)

    def check(self, view: StateView) -> None:
        for version, part in (self._written | self._erased).items():
            address = PartAddress(NAMESPACE, self._agent, *version, 0, codec.value_digest(part))
            found = next(filter(None, view.parts.find(address)), None)
            if found != (part if version in self._written else None):
                raise Violation(f"the large value {version} of {self._agent} reads as {found!r}")


class _Waiter:
    def __init__(self, client: _Uploader, submission: Submission | None) -> None:
        self._client = client
        self._submission = submission

    def on_outcome(self, _node: object, outcome: Outcome) -> None:
        if outcome.error is None:
            self._client.on_result(self._submission, outcome.result)
