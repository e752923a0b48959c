"""Commits to the state of a new cluster, before its node has started."""

import uuid
from collections.abc import Sequence

from statehouse._shared.replicated.notes import ErasableAgents
from statehouse_cluster.interfaces import Entry, Position

from statehouse_server.core import codec, system_records
from statehouse_server.core.model import CommitResult, Metadata, Submission, Transaction
from statehouse_server.core.system_records import SystemRecord
from statehouse_server.core.validation import check_transaction
from statehouse_server.storage import state_store


def append(store: state_store.StateStore, *commands: bytes) -> Sequence[CommitResult]:
    """Apply commands as the next log entry, bypassing consensus, and return their results."""
    applied = store.position()
    position = Position(applied.index + 1, applied.term)
    [results] = store.apply([Entry(*position, store.build_payload(commands))], position, None)
    return results


def commit_system_record(
    store: state_store.StateStore,
    namespace: str,
    agent_id: str,
    record: SystemRecord,
    reason: str,
    erasable: ErasableAgents = None,
) -> CommitResult:
    """Commit a system record on behalf of the restore. Raises RequestError if it is invalid."""
    operation = system_records.operation_of(namespace, agent_id, record)
    metadata = Metadata("statehoused restore", reason)
    transaction = Transaction(uuid.uuid4().bytes, 1, "", (operation,), metadata=metadata)
    encoded = check_transaction(transaction, frozenset([0]))
    submission = Submission(store.head.commit_ts, 0, encoded, erasable=erasable)
    [result] = append(store, codec.encode_submission(submission))
    return result
