"""Exactly-once commits: stores the first result of each op id, and expires old results.

An op id is a client id and a sequence number. Its first result, a commit or a
rejection, is stored atomically with its effects (compare client sessions in section 6.3 of Ongaro's
Raft dissertation). One client's results from one log entry share a row, keyed by their highest
sequence. Each client has a session row:

acknowledged  the client will never retry sequences up to here
expired       the highest sequence whose result has expired
highest       the highest sequence that has, or had, a stored result
user          the first authenticated user of the client id; all others are rejected

No op id is decided twice. Suppose (c, s) was decided and is retried. While c's session row exists,
its fields only grow, so highest >= s. If s <= acknowledged, the retry is rejected. If the result
still exists, it is found, because its row's key is at least s and all such rows of c are searched.
If it has expired, then s <= expired, and the retry is rejected. The session row itself is deleted
only when its newest result expires, and `sessions_floor` then rises above that log entry's last
commit_ts. The client's `born_at`, the commit_ts it saw at startup, precedes its proposals, so it is
at most that commit_ts and below the floor: the retry is rejected. This holds however attempts are
lost, duplicated, delayed or reordered. Such a rejection means only that the window has passed; it
never claims that nothing was written.

A search reads two rows, however many results the client has. From `BOUNDED_WORK_LEVEL`, a result
is *late* if an earlier log entry has a higher sequence, and gets a row of its own. The shared rows
then hold ascending runs of sequences, so only the first with a key of at least s can hold s, and
the search ends there. The rows of earlier levels have lower keys, and expire within the window.

A new client is never locked out. The floor rises to t + 1 only once a commit after t exists, so a
client that fetches the current commit_ts when it starts is at or above the floor. Until such a
commit exists, the old results are kept.

Storage is bounded. Each log entry has an expiry row that lists its result rows, and all are deleted
once they are older than DEDUP_WINDOW_US in commit time. Applying an entry deletes the expired
results of a few earlier ones.
"""

from statehouse_server.core import codec, limits, notes
from statehouse_server.core.apply.appends import APPEND_SUFFIX_LENGTH
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.records import Records
from statehouse_server.core.codec import (
    Session,
    StoredResult,
    StoredResults,
    attachment_of,
    record_content,
    record_salt,
    record_value,
    value_digest,
)
from statehouse_server.core.errors import InvariantViolation, Reason
from statehouse_server.core.feature_levels import BOUNDED_WORK_LEVEL
from statehouse_server.core.keys import (
    Table,
    agent_key,
    late_result_key,
    number_of,
    results_key,
    terminated,
    u64,
)
from statehouse_server.core.model import (
    Action,
    ActionRow,
    CommitResult,
    Committed,
    EventBody,
    EventOperationRow,
    Kind,
    Metadata,
    Operation,
    OperationResult,
    Rejected,
    Submission,
    Transaction,
)
from statehouse_server.core.system_records import attributes_update_of, with_own_commit
from statehouse_server.core.validation import CLIENT_ID_BYTES
from statehouse_server.core.view import Delete, Put, View

_NO_ACTION = ActionRow(0, Action.WRITE.value)
_OTHER_USER_REJECTION = Rejected(
    # On this reason, existing clients switch to a new client id if that is safe.
    Reason.OP_ID_EXPIRED.value,
    "this client id belongs to another user, so this attempt wrote nothing; if there was an "
    "earlier attempt, read the state to learn its outcome, then use a new client id",
)


class Sessions:
    """The sessions and stored results as of the last applied transaction."""

    def __init__(self, view: View) -> None:
        head = view.head()
        self._view = view
        self.floor = head.sessions_floor
        self.results_from = head.results_from
        self._sessions: dict[bytes, Session | None] = {}
        self._changed_clients: set[bytes] = set()
        self._entry_results: dict[bytes, StoredResults] = {}
        """The results of the current log entry, by client."""
        self._earlier_highest: dict[bytes, int] = {}
        """The highest sequence of each of those clients before that entry."""
        self._rows: dict[bytes, dict[int, bytes | None]] = {}
        """Result rows changed in this batch, by client and highest sequence; None if deleted."""
        self._late_rows: dict[bytes, bytes | None] = {}
        """Likewise for late results, by row key."""
        self._entry_late_rows: codec.ExpiryClients = {}
        """The row key and the sequence of each late result of the current log entry."""
        self._expiry_rows: dict[int, bytes | None] = {}
        self._has_read_all_expiry_rows = False

    # -- One submission

    def find_result(
        self, submission: Submission, transaction: Transaction
    ) -> StoredResult | Rejected | None:
        """Returns an op id's stored result, a rejection if it is too old, or None if it is new."""
        client_id, sequence = transaction.client_id, transaction.sequence
        session = self._session(client_id)
        if session is None:
            return _too_old(sequence) if submission.born_at < self.floor else None
        if _is_other_users(session, submission.user):
            return _OTHER_USER_REJECTION
        if sequence > session.highest:
            return None
        if sequence <= session.acknowledged:
            return _too_old(sequence)
        stored_result = self._search(client_id, sequence)
        if stored_result is None and sequence <= session.expired:
            return _too_old(sequence)
        return stored_result

    def last_result(
        self, client_id: bytes, born_at: int, user: str
    ) -> StoredResult | Rejected | None:
        """Like `find_result`, for the client's highest sequence. It serves a read."""
        session = self._session(client_id)
        if session is None:
            return _too_old(1) if born_at < self.floor else None
        if _is_other_users(session, user):
            return _OTHER_USER_REJECTION
        return self._search(client_id, session.highest) or _too_old(session.highest)

    def remember(
        self,
        submission: Submission,
        transaction: Transaction,
        result: CommitResult,
        index: int,
        level: int,
    ) -> None:
        """Stores the result of an op id that `find_result` found to be new.

        The submission's user becomes the session's, unless it has one.
        """
        client_id, sequence = transaction.client_id, transaction.sequence
        session = self._sessions[client_id]
        if session is None:
            session = self._sessions[client_id] = Session(0, 0, 0, 0)
        session.user = session.user or submission.user
        session.last_index = index
        self._changed_clients.add(client_id)
        keeps_order = level >= BOUNDED_WORK_LEVEL
        is_late = keeps_order and sequence < self._earlier_highest.get(client_id, session.highest)
        stored_results = StoredResults({}, {}) if is_late else self._entry_results.get(client_id)
        if stored_results is None:
            stored_results = self._entry_results[client_id] = StoredResults({}, {}, keeps_order)
            self._earlier_highest[client_id] = session.highest
        if isinstance(result, Committed):
            stored_results.committed[sequence] = result.commit_ts
        else:
            stored_results.rejected[sequence] = codec.fingerprint(submission.transaction), result
        if is_late:
            key = late_result_key(client_id, sequence)
            self._late_rows[key] = codec.encode_results(stored_results)
            self._entry_late_rows[key] = sequence
        if sequence > session.highest:
            session.highest = sequence
        if submission.acknowledged_through > session.acknowledged:
            session.acknowledged = submission.acknowledged_through

    # -- One log entry

    def end_entry(self, index: int, committed_at_us: int, commit_ts: int) -> None:
        """Builds the rows of the log entry's results, and the row by which they expire."""
        if not (self._entry_results or self._entry_late_rows):
            return
        clients, self._entry_late_rows = self._entry_late_rows, {}
        for client_id, stored_results in self._entry_results.items():
            highest = clients[client_id] = max(
                [*stored_results.committed, *stored_results.rejected]
            )
            self._rows.setdefault(client_id, {})[highest] = codec.encode_results(stored_results)
        self._expiry_rows[index] = codec.encode_result_expiry((committed_at_us, commit_ts), clients)
        self._entry_results, self._earlier_highest = {}, {}

    def expire(self, committed_at_us: int, commit_ts: int, entries: int) -> None:
        """Deletes the results of up to `entries` log entries that are older than the window.

        `committed_at_us` is the time of the next log entry, `commit_ts` the last commit before it.
        """
        oldest_us = committed_at_us - limits.DEDUP_WINDOW_US
        for _ in range(entries):
            expiry_row = self._oldest_expiry_row()
            if expiry_row is None:
                return
            index, row = expiry_row
            entry_at_us, entry_commit_ts = codec.decode_expiry_age(row)
            if entry_at_us >= oldest_us or entry_commit_ts >= commit_ts:
                return
            self._expire_entry(codec.decode_expiry_clients(row), index, entry_commit_ts)
            self._expiry_rows[index] = None
            self.results_from = index + 1

    def horizon(self, now_us: int, commit_ts: int) -> tuple[int, bool]:
        """Returns the time before which no results are stored, and whether it will rise soon.

        `commit_ts` is the last commit.
        """
        expiry_row = self._oldest_expiry_row()
        oldest_us = now_us - limits.DEDUP_WINDOW_US
        if expiry_row is None:
            return oldest_us, False
        entry_at_us, entry_commit_ts = codec.decode_expiry_age(expiry_row[1])
        if entry_at_us >= oldest_us:
            return oldest_us, False
        return entry_at_us, entry_commit_ts < commit_ts

    def _expire_entry(self, clients: codec.ExpiryClients, index: int, commit_ts: int) -> None:
        ended = []
        for name, highest in clients.items():
            client_id = name[:CLIENT_ID_BYTES]
            session = self._session(client_id)
            if session is None:
                raise InvariantViolation(
                    f"client {client_id.hex()} has stored results but no session"
                )
            self._changed_clients.add(client_id)
            if name == client_id:
                self._rows.setdefault(client_id, {})[highest] = None
            else:
                self._late_rows[name] = None
            if highest > session.acknowledged:
                session.expired = max(session.expired, highest)
            if session.last_index == index:
                ended.append(client_id)
        for client_id in ended:
            self._sessions[client_id] = None
            self.floor = max(self.floor, commit_ts + 1)

    def _oldest_expiry_row(self) -> tuple[int, bytes] | None:
        if not self._has_read_all_expiry_rows:
            row = self._view.first(Table.RESULT_EXPIRIES, u64(self.results_from))
            if row is not None:
                return number_of(row[0]), row[1]
            self._has_read_all_expiry_rows = True
        for index, new_row in self._expiry_rows.items():
            if new_row is not None:
                return index, new_row
        return None

    # -- Rows

    def _session(self, client_id: bytes) -> Session | None:
        if client_id in self._sessions:
            return self._sessions[client_id]
        row = self._view.get(Table.SESSIONS, client_id)
        session = None if row is None else codec.decode_session(row)
        self._sessions[client_id] = session
        return session

    def _search(self, client_id: bytes, sequence: int) -> StoredResult | None:
        """Searches the late results, the others of this batch, and then those in the store."""
        key, late_rows = late_result_key(client_id, sequence), self._late_rows
        late_row = late_rows[key] if key in late_rows else self._view.get(Table.RESULTS, key)
        if late_row is not None:
            return codec.decode_results(late_row).get(sequence)
        stored_results = self._entry_results.get(client_id)
        stored_result = None if stored_results is None else stored_results.get(sequence)
        if stored_result is not None:
            return stored_result
        for highest, row in self._rows.get(client_id, {}).items():
            if row is not None and highest >= sequence:
                stored_result = codec.decode_results(row).get(sequence)
                if stored_result is not None:
                    return stored_result
        return self._search_store(client_id, sequence)

    def _search_store(self, client_id: bytes, sequence: int) -> StoredResult | None:
        changed_rows = self._rows.get(client_id, {})
        start = sequence
        while True:
            row = self._view.first(Table.RESULTS, results_key(client_id, start))
            if row is None or row[0][:-8] != client_id:
                return None
            highest = number_of(row[0])
            # Rows deleted in this batch are still in the store.
            if highest not in changed_rows:
                stored_results = codec.decode_results(row[1])
                stored_result = stored_results.get(sequence)
                if stored_result is not None or stored_results.is_in_order:
                    return stored_result
            start = highest + 1

    def add_rows(self, puts: list[Put], deletes: list[Delete]) -> None:
        """Adds the changed rows."""
        for client_id in self._changed_clients:
            session = self._sessions[client_id]
            if session is not None:
                puts.append((Table.SESSIONS, client_id, codec.encode_session(session)))
            else:
                deletes.append((Table.SESSIONS, client_id))
        for client_id, rows in self._rows.items():
            for highest, row in rows.items():
                key = results_key(client_id, highest)
                if row is not None:
                    puts.append((Table.RESULTS, key, row))
                else:
                    deletes.append((Table.RESULTS, key))
        for key, row in self._late_rows.items():
            if row is not None:
                puts.append((Table.RESULTS, key, row))
            else:
                deletes.append((Table.RESULTS, key))
        for index, row in self._expiry_rows.items():
            if row is not None:
                puts.append((Table.RESULT_EXPIRIES, u64(index), row))
            else:
                deletes.append((Table.RESULT_EXPIRIES, u64(index)))


def _is_other_users(session: Session, user: str) -> bool:
    return bool(session.user != user and session.user and user)


def _too_old(sequence: int) -> Rejected:
    return Rejected(
        Reason.OP_ID_EXPIRED.value,
        f"the result of sequence {sequence} is no longer kept, so it is unknown whether it was "
        "committed; read the state, and use a new client id if it was not",
    )


def original_result(
    event: EventBody, transaction: Transaction, user: str, commits: Commits
) -> Committed | None:
    """Returns the original result, or None if `transaction` differs from the event's."""
    if (
        event.txn_id != transaction.txn_id
        or event.user != user
        or not _has_metadata(event, transaction.metadata, commits)
        or event.preconditions != transaction.preconditions
        or event.ranges != transaction.ranges
    ):
        return None
    return result_of_writes(event, transaction, commits.records)


def _has_metadata(event: EventBody, metadata: Metadata, commits: Commits) -> bool:
    if notes.is_dropped(event.level, event.operations, event.actions):
        return event.metadata == notes.split(metadata)[0]
    if not event.note_digest:
        return event.metadata == metadata
    return notes.is_same(event, commits.note_row(event.commit_ts), metadata)


def result_of_writes(
    event: EventBody, transaction: Transaction, records: Records
) -> Committed | None:
    """Returns an event's result, or None if `transaction` has other operations.

    Values are compared by digest, which needs the salt in the record. If the record was erased or
    trimmed, the rest of the operation is compared without it.
    """
    actions = {action.index: action for action in event.actions}
    skipped = sum(action.skipped is not None for action in event.actions)
    if len(event.operations) + skipped != len(transaction.operations):
        return None
    transaction = with_own_commit(transaction, event.commit_ts)
    rows = iter(event.operations)
    versions, results = [], []
    for index, operation in enumerate(transaction.operations):
        action = actions.get(index, _NO_ACTION)
        row = action.skipped or next(rows)
        # The event of an attach or an increment has the TTL that it kept.
        keeps_ttl = operation.action in (Action.ATTACH, Action.ADD) and not operation.ttl_us
        if operation.action != action.action or not (
            keeps_ttl or operation.ttl_us == action.ttl_us
        ):
            return None
        record = b"" if action.skipped else _record(row, event.commit_ts, records)
        if not _matches(row, operation, action, record):
            return None
        versions.append(row.version)
        if action.skipped:
            results.append(OperationResult(index, skipped=True))
        elif action.action == Action.APPEND:
            results.append(OperationResult(index, key=row.key))
        elif action.action == Action.ADD:
            number = int(record_value(record)) if record_salt(record) else None
            results.append(OperationResult(index, number=number))
    return Committed(event.commit_ts, event.committed_at_us, tuple(versions), tuple(results))


def _record(row: EventOperationRow, commit_ts: int, records: Records) -> bytes:
    key = agent_key(row.namespace, row.agent_id) + terminated(row.key)
    return records.row(key, commit_ts, row.version)


def _matches(
    row: EventOperationRow, operation: Operation, action: ActionRow, record: bytes
) -> bool:
    """Whether `row` is the result of this operation."""
    key = row.key[:-APPEND_SUFFIX_LENGTH] if action.action == Action.APPEND else row.key
    names = row.namespace, row.agent_id, key
    if names != (operation.namespace, operation.agent_id, operation.key):
        return False
    if action.skipped:
        return True
    if action.action == Action.UPDATE_ATTRIBUTES and row.kind == Kind.TOMBSTONE:
        # Without attributes there is no salt, and so no digest. Any pair would have left some.
        update = attributes_update_of(operation.value)
        return not (update.set or update.add)
    digest = action.digest or row.digest
    if row.kind != operation.kind or row.kind == Kind.TOMBSTONE or not record_salt(record):
        return row.kind == operation.kind
    # A model may not reproduce its vectors exactly, so a write is compared by its value alone.
    is_attach = operation.action == Action.ATTACH
    attachment = operation.attachment if is_attach else attachment_of(record_value(record))
    return digest == value_digest(record_content(record_salt(record), operation.value, attachment))
