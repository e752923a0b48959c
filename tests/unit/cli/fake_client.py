"""A cluster of a dictionary and a list, and a client of it with the SDK's names.

It keeps what the commands rely on: versions, commit_ts, tombstones, preconditions, points in
history. What a test wants to go wrong it puts into `failure`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from statehouse.errors import (
    Conflict,
    ConflictError,
    HistoryReplacedError,
    LeaseLostError,
    StatehouseError,
)
from statehouse.models.auth import Access, User
from statehouse.models.cluster import AddProgress, Leader, Member, NodeStatus
from statehouse.models.events import Metadata, Operation, ReplayEvent
from statehouse.models.state import Preview, Snapshot, StateResult

from tests.unit.cli.fake_history import FIRST_COMMIT_AT, FakeHistory, FakePast

if TYPE_CHECKING:
    from statehouse.models.leases import LeaseHolder


def member(number: int, **changes: Any) -> Member:
    name = f"n{number}"
    usual = Member(
        name=name,
        node_uuid=f"uuid-{number}",
        peer_address=f"127.0.0.1:{51050 + number}",
        client_address=f"127.0.0.1:{50050 + number}",
        voter=True,
        connected=True,
        match_index=9,
        level=2,
    )
    return replace(usual, **changes)


@dataclass
class FakeCluster:
    """What all clients see. `opened` holds the arguments of each client."""

    events: list[ReplayEvent] = field(default_factory=list)
    past: FakePast = field(default_factory=FakePast)
    failure: StatehouseError | None = None
    members: list[Member] = field(default_factory=lambda: [member(k) for k in (1, 2, 3)])
    silent: set[str] = field(default_factory=set)
    """Client addresses that do not answer."""
    new_disks: set[str] = field(default_factory=set)
    """The members that wait to be added, though their cluster knows them."""
    strangers: set[str] = field(default_factory=set)
    """Members, and other addresses, where a node of another cluster answers."""
    statuses: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Fields in which the status of a member differs from the usual one."""
    leader_name: str = "n1"
    expiry_fault: str = ""
    interruptions: list[StatehouseError] = field(default_factory=list)
    """Of the next additions of a member, one each."""
    leases: list[LeaseHolder] = field(default_factory=list)
    asked_for_status: list[str | None] = field(default_factory=list)
    banned: list[Any] = field(default_factory=list)
    roles: list[Any] = field(default_factory=list)
    users: list[User] = field(default_factory=list)
    opened: list[tuple[str, str, float]] = field(default_factory=list)
    asked_for: dict[str, Any] = field(default_factory=dict)
    """Of the last replay: what it was to tell besides."""

    def open(
        self, url: str, namespace: str, timeout_s: float, _credentials: str | None = None
    ) -> FakeClient:
        self.opened.append((url, namespace, timeout_s))
        return FakeClient(self, url, namespace)


@dataclass
class FakeClient(FakeHistory):
    """The part of `Statehouse` that the CLI uses."""

    backend: FakeCluster
    url: str
    namespace: str

    def __enter__(self) -> FakeClient:
        if self.backend.failure:
            raise self.backend.failure
        return self

    def __exit__(self, *_: object) -> None: ...

    def health(self) -> str:
        return "ok"

    def version(self) -> tuple[str, str]:
        return ("9.8.7", "abc1234")

    def records(self, agent_id: str, at: Any = None) -> dict[str, StateResult]:
        records: dict[str, StateResult] = {}
        for event, op in self.operations_of(agent_id, at):
            place = (event.commit_ts, not op.deleted, op.key, event.committed_at)
            records[op.key] = StateResult(op.value, op.version, *place)
        return dict(sorted(records.items()))

    def get_state(
        self,
        agent_id: str,
        key: str,
        *,
        at: Any = None,
        version: int | None = None,
        preview_bytes: int | None = None,
    ) -> StateResult:
        nothing = StateResult(None, 0, 0, False, key)
        if preview_bytes is not None:
            found = self.records(agent_id, at)[key]
            return replace(found, value=Preview(str(found.value)[:preview_bytes], 1000))
        if version is None:
            return self.records(agent_id, at).get(key, nothing)
        for point in range(len(self.backend.events) + 1):
            then = self.records(agent_id, point).get(key)
            if then and then.version == version:
                return then
        return nothing

    def get_many(self, agent_id: str, keys: Any, *, at: Any = None) -> dict[str, StateResult]:
        return {key: self.get_state(agent_id, key, at=at) for key in keys}

    def snapshot(self, agent_id: str, at: Any = None) -> Snapshot:
        known = self.records(agent_id, at)
        live = {key: record for key, record in known.items() if record.exists}
        return Snapshot(self.namespace, agent_id, self.point(at, agent_id), live)

    def list_keys(
        self,
        agent_id: str,
        *,
        prefix: str = "",
        at: Any = None,
        limit: int | None = None,
        reverse: bool = False,
        after: str = "",
    ) -> list[str]:
        keys = [key for key in self.snapshot(agent_id, at).records if key.startswith(prefix)]
        keys = [key for key in keys if not after or (key < after if reverse else key > after)]
        return (keys[::-1] if reverse else keys)[:limit]

    def revert(self, agent_id: str, commit_ts: int, **metadata: Any) -> int:
        if self.backend.failure is not None:
            raise self.backend.failure
        return commit_ts + 1

    def rollback(self, agent_id: str, at: Any, *, prefix: str = "", **metadata: Any) -> int | None:
        return None if at == len(self.backend.events) else len(self.backend.events) + 1

    def list_agents(self, *, live: bool = False) -> list[str]:
        operations = [op for event in self.backend.events for op in event.operations]
        return sorted({op.agent_id for op in operations if op.namespace == self.namespace})

    def list_namespaces(self) -> list[str]:
        return sorted({op.namespace for event in self.backend.events for op in event.operations})

    def begin_transaction(self, **metadata: Any) -> FakeTransaction:
        return FakeTransaction(self, Metadata(**metadata))

    def replay(
        self,
        agent_id: str,
        start_ts: Any = None,
        end_ts: Any = None,
        *,
        limit: int | None = None,
        last: int | None = None,
        follow: bool = False,
        run_id: str = "",
        **details: Any,
    ) -> Any:
        self.backend.asked_for = details
        bounds = dict(self.lines(agent_id))
        start, end = self.bound(start_ts or 0, agent_id), self.bound(end_ts, agent_id)
        events = [
            event
            for event in self.backend.events[max(start, 1) - 1 : end]
            if event.commit_ts <= bounds.get(event.operations[0].agent_id, 0)
            and run_id in ("", event.metadata.run_id)
        ]
        yield from events[-last:] if last else events[:limit]

    def status(self, address: str | None = None) -> NodeStatus:
        if address in self.backend.silent:
            raise StatehouseError("does not answer")
        me = next((m for m in self.backend.members if m.client_address == address), member(1))
        is_stranger = not {me.name, address}.isdisjoint(self.backend.strangers)
        if is_stranger and self.url != address:
            raise HistoryReplacedError("belongs to another cluster")
        self.backend.asked_for_status.append(address)
        status = NodeStatus(
            address=me.client_address,
            name=me.name,
            node_uuid=me.node_uuid if me.name not in self.backend.new_disks else "another",
            cluster_id="c-2" if is_stranger else "c-1",
            role="leader" if me.name == self.backend.leader_name else "follower",
            lifecycle="serving" if me.name not in self.backend.new_disks else "joining",
            term=3,
            leader_name=self.backend.leader_name if me.name not in self.backend.new_disks else "",
            leader_address="127.0.0.1:50051",
            members=tuple(self.backend.members),
            log_first_index=1,
            log_last_index=9,
            commit_index=9,
            applied_index=9,
            commit_ts=self.backend.past.lagging.get(address or "", len(self.backend.events)),
            committed_at=None,
            chain_head=bytes(32),
            version="9.8.7",
            git_sha="abc1234",
            level=2,
            expiry_fault=self.backend.expiry_fault if me.name == self.backend.leader_name else "",
        )
        return replace(status, **self.backend.statuses.get(me.name, {}))

    def list_leases(self, agent_id: str | None = None) -> list[LeaseHolder]:
        return [held for held in self.backend.leases if agent_id in (None, held.agent_id)]

    def revoke_lease(self, agent_id: str, name: str = "", **_: Any) -> int:
        there = [held for held in self.list_leases(agent_id) if held.name == name]
        if not there:
            raise LeaseLostError(f"nobody holds {name!r}")
        self.backend.leases.remove(there[0])
        return 9

    def describe(self) -> Access:
        return Access(tuple(self.backend.users), (), tuple(self.backend.banned))

    @property
    def auth(self) -> FakeClient:
        return self

    @property
    def cluster(self) -> FakeClient:
        return self

    def unrevoke_certificate(self, serial: str, **metadata: Any) -> int:
        return self.revoke_certificate(serial)

    def revoke_certificate(self, serial: str, **metadata: Any) -> int:
        self.backend.banned.append(serial)
        return 1

    def revoke_certificates_before(self, owner: str, began_before: datetime, **_: Any) -> int:
        self.backend.banned.append((owner, began_before, False))
        return 1

    def set_role(self, name: str, grants: Any, quota: Any, **metadata: Any) -> int:
        self.backend.roles.append((name, grants, quota))
        return 1

    def add_member(self, peer_address: str) -> Any:
        new = member(4, peer_address=peer_address)
        yield AddProgress("snapshot", 0, 0, 0, None)
        yield AddProgress("preparing", 0, 0, 0, None)
        if self.backend.interruptions:
            raise self.backend.interruptions.pop(0)
        yield AddProgress("snapshot", 50, 200, 0, None)
        yield AddProgress("snapshot", 200, 200, 0, None)
        yield AddProgress("catching_up", 200, 200, 7, None)
        yield AddProgress("voting", 200, 200, 0, new)

    def remove_member(self, name: str) -> list[Member]:
        self.backend.members = [m for m in self.backend.members if m.name != name]
        return self.backend.members

    def transfer_leadership(self, name: str | None = None) -> Leader:
        return Leader(name or "n2", "127.0.0.1:50052", 4)


@dataclass
class FakeTransaction:
    """Buffers, checks and applies like the real one, for one agent a transaction."""

    client: FakeClient
    metadata: Metadata
    operations: list[Operation] = field(default_factory=list)
    expected: list[tuple[str, str, int | None, bool]] = field(default_factory=list)
    commit_ts: int | None = None
    versions: tuple[int, ...] = ()

    def get_state(self, agent_id: str, key: str) -> StateResult:
        return self.client.get_state(agent_id, key)

    def write(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: float | None = None,
        if_version: int | None = None,
        if_absent: bool = False,
    ) -> None:
        self._expect(agent_id, key, if_version, if_absent)
        self._add(agent_id, key, value, deleted=False)

    def delete(self, agent_id: str, key: str, *, if_version: int | None = None) -> None:
        self._expect(agent_id, key, if_version, False)
        self._add(agent_id, key, None, deleted=True)

    def abort(self) -> None:
        self.operations.clear()

    def commit(self) -> int:
        cluster = self.client.backend
        for agent_id, key, version, absent in self.expected:
            there = self.client.get_state(agent_id, key)
            if (absent and there.exists) or (version is not None and version != there.version):
                conflict = Conflict(self.client.namespace, agent_id, key, version, absent)
                raise ConflictError(f"{key} is not as expected", (conflict,))
        self.commit_ts = len(cluster.events) + 1
        moment = FIRST_COMMIT_AT + timedelta(minutes=len(cluster.events))
        txn_id = f"txn-{self.commit_ts:012}"
        cluster.events.append(
            ReplayEvent(
                txn_id,
                self.commit_ts,
                self.operations,
                self.client.namespace,
                self.operations[0].agent_id,
                moment,
                self.metadata,
            )
        )
        self.versions = tuple(op.version for op in self.operations)
        return self.commit_ts

    def _expect(self, agent_id: str, key: str, version: int | None, absent: bool) -> None:
        self.expected.append((agent_id, key, version, absent))

    def _add(self, agent_id: str, key: str, value: Any, *, deleted: bool) -> None:
        version = self.get_state(agent_id, key).version + 1
        place = (self.client.namespace, agent_id)
        self.operations.append(Operation(key, value, version, deleted, *place))
