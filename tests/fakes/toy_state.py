"""An in-memory stand-in for the replicated state, shared by the nodes of a fake cluster.

It counts how often each transaction was executed, for tests of exactly-once semantics.
"""

import threading
from collections import Counter

from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

FIRST_COMMIT_US = 1_700_000_000_000_000


class Rejection(Exception):
    """A typed error, as a node would send it."""

    def __init__(self, reason, message="", *, leader=None, limit=None, conflicts=()):
        super().__init__(message)
        self.details = common.ErrorDetails(
            reason=reason, message=message, leader=leader, limit=limit, conflicts=conflicts
        )


class ToyState:
    """Commits, records and events, guarded by one lock."""

    def __init__(self):
        self.lock = threading.RLock()
        self.committed = threading.Condition(self.lock)
        self.events = []
        self.records = {}
        self.stored_results = {}
        self.expired_clients = set()
        self.executed = Counter()
        self.acknowledged = {}
        """The highest sequence that each client has acknowledged, by client id."""

    @property
    def commit_ts(self):
        return len(self.events)

    def commit(self, request):
        with self.lock:
            op = (request.op_id.client_id, request.op_id.sequence)
            self._check_op_id(request.op_id)
            content = state.CommitRequest()
            content.CopyFrom(request)
            content.ClearField("op_id")
            if op not in self.stored_results:
                self.stored_results[op] = content, self._execute(request)
            original_content, result = self.stored_results[op]
            if content != original_content:
                raise Rejection(common.REASON_OP_ID_REUSED, "another commit had this op id")
        if isinstance(result, Rejection):
            raise result
        return result

    def forget_client(self, client_id):
        with self.lock:
            self.expired_clients.add(client_id)

    def record(self, namespace, agent_id, key, at=None):
        """Return the latest record or tombstone at a commit_ts, or an empty record."""
        with self.lock:
            history = self.records.get((namespace, agent_id, key), [])
            matches = [record for record in history if at is None or record.commit_ts <= at]
            return matches[-1] if matches else state.Record(key=key)

    def live(self, namespace, agent_id, prefix="", at=None):
        with self.lock:
            keys = sorted(
                key
                for (record_namespace, agent, key) in self.records
                if (record_namespace, agent) == (namespace, agent_id) and key.startswith(prefix)
            )
            matches = [self.record(namespace, agent_id, key, at) for key in keys]
            return [record for record in matches if record.exists]

    def point(self, request):
        """Return the commit_ts to read at; reject future points."""
        if not request.HasField("at"):
            return self.commit_ts
        if request.at.WhichOneof("point") == "time_us":
            timestamps = [event.committed_at_us for event in self.events]
            return sum(timestamp <= request.at.time_us for timestamp in timestamps)
        if request.at.commit_ts > self.commit_ts:
            raise Rejection(common.REASON_FUTURE_POINT, "that point is in the future")
        return request.at.commit_ts

    def events_in(self, namespace, agent_id, start, end):
        """Yield the events in [start, end], restricted to the namespace and agent."""
        with self.lock:
            events = self.events[max(start - 1, 0) : end]
        for event in events:
            scoped = state.Event()
            scoped.CopyFrom(event)
            del scoped.operations[:]
            scoped.operations.extend(
                operation
                for operation in event.operations
                if operation.namespace == namespace and agent_id in ("", operation.agent_id)
            )
            if scoped.operations:
                yield scoped

    def _check_op_id(self, op_id):
        if op_id.client_id in self.expired_clients:
            raise Rejection(common.REASON_OP_ID_EXPIRED, "the session has expired")
        floor = max(self.acknowledged.get(op_id.client_id, 0), op_id.acknowledged_through)
        self.acknowledged[op_id.client_id] = floor
        if op_id.sequence <= floor:
            raise Rejection(common.REASON_OP_ID_EXPIRED, "this op id was acknowledged")

    def _execute(self, request):
        conflicts = [
            conflict
            for precondition in request.preconditions
            if (conflict := self._conflict(precondition))
        ]
        if conflicts:
            return Rejection(common.REASON_CONFLICT, "preconditions failed", conflicts=conflicts)
        self.executed[request.txn_id] += 1
        commit_ts = self.commit_ts + 1
        event = state.Event(
            commit_ts=commit_ts,
            committed_at_us=FIRST_COMMIT_US + commit_ts * 1_000_000,
            txn_id=request.txn_id,
            metadata=request.metadata,
            hash=commit_ts.to_bytes(32, "big"),
        )
        for operation in request.operations:
            event.operations.append(self._write(operation, event))
        self.events.append(event)
        self.committed.notify_all()
        return state.CommitResponse(
            commit_ts=commit_ts,
            committed_at_us=event.committed_at_us,
            versions=[operation.version for operation in event.operations],
        )

    def _write(self, operation, event):
        location = (operation.namespace, operation.agent_id, operation.key)
        history = self.records.setdefault(location, [])
        is_write = operation.HasField("value")
        value = operation.value if is_write else None
        record = state.Record(
            key=operation.key,
            value=value,
            version=len(history) + 1,
            commit_ts=event.commit_ts,
            committed_at_us=event.committed_at_us,
            exists=is_write,
        )
        history.append(record)
        return state.EventOperation(
            namespace=operation.namespace,
            agent_id=operation.agent_id,
            key=operation.key,
            version=record.version,
            value=value,
        )

    def _conflict(self, precondition):
        record = self.record(precondition.namespace, precondition.agent_id, precondition.key)
        holds = {
            "version": record.version == precondition.version,
            "absent": not record.exists,
            "unchanged_since": record.commit_ts <= precondition.unchanged_since,
        }
        if holds[precondition.WhichOneof("expected")]:
            return None
        conflict = common.Conflict(
            namespace=precondition.namespace,
            agent_id=precondition.agent_id,
            key=precondition.key,
            actual_version=record.version,
            actual_commit_ts=record.commit_ts,
            actual_exists=record.exists,
        )
        expected = precondition.WhichOneof("expected")
        setattr(conflict, expected, getattr(precondition, expected))
        return conflict
