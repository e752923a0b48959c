"""Makes commits exactly-once: stores the first answer to each op id, and expires old ones.

An op id is a client id and a sequence. The first answer (committed or conflict) is stored as its
receipt, in the same step as its effects. The receipts of one client from one log entry share a row,
found by their highest sequence. A session row for each client says which sequences are still open:

    acknowledged  the client will never ask about sequences up to here again
    expired       the highest sequence whose receipt was deleted for its age
    highest       the highest sequence that has, or had, a receipt

Why no op id is ever decided twice. Suppose (c, s) was decided, and an attempt at it comes later.
While c's session row lives it only grows, and highest >= s. If s <= acknowledged: refused. If the
receipt is still there, it is found and answers: its row's key is not below s, and all such rows of
c are looked through. If it was deleted, then for its age, and s <= expired: refused. If the session
row itself was deleted, that happened when its newest receipt, in the group at log index i, had aged
out. Then `sessions_floor` rose above the last commit_ts of that group. The client was born at a
commit_ts that was reached before it proposed anything, so not above the last commit_ts of that
group, which is below the floor: refused, as a client without a session. So a second decision is
never reached, however attempts are lost, doubled, delayed or reordered. A refusal for these reasons
says only that the window has passed; it never claims that nothing was written.

Why a new client is never locked out. The floor rises to c + 1 only when a commit after c exists, so
a client that asks for the current commit_ts when it is made is at or above the floor. Until there
is such a commit the old group is kept.

Why the store stays bounded. The rows of receipts of a group are listed in the group's own row,
which is deleted with them when older than RECEIPT_WINDOW_US of committed_at, some groups each time
one is added.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import codec, limits
from statehouse_server.core.codec import Receipts, Session
from statehouse_server.core.errors import InvariantViolation, Reason
from statehouse_server.core.keys import Table, number_of, receipts_key, u64
from statehouse_server.core.model import Committed, Rejected

if TYPE_CHECKING:
    from statehouse_server.core.codec import Receipt
    from statehouse_server.core.model import Answer, Submission, Transaction
    from statehouse_server.core.view import Delete, Put, View


class Sessions:
    """The sessions and receipts as of the last transaction of an apply."""

    def __init__(self, view: View) -> None:
        head = view.head()
        self._view = view
        self.floor = head.sessions_floor
        self.receipts_from = head.receipts_from
        self._sessions: dict[bytes, Session | None] = {}
        self._changed: set[bytes] = set()
        self._made: dict[bytes, Receipts] = {}
        """The receipts of the current group, by client."""
        self._rows: dict[bytes, dict[int, bytes | None]] = {}
        """Rows of receipts from earlier groups of this apply, by client and highest sequence; None:
        deleted."""
        self._groups: dict[int, bytes | None] = {}
        self._stored_groups_end = False

    # -- One submission

    def find_receipt(
        self, submission: Submission, transaction: Transaction
    ) -> Receipt | Rejected | None:
        """Returns the receipt of an op id, or refuses one that is too old; None: it is new."""
        client_id, sequence = transaction.client_id, transaction.sequence
        session = self._session(client_id)
        if session is None:
            return _too_old(sequence) if submission.born_at < self.floor else None
        if sequence > session.highest:
            return None
        if sequence <= session.acknowledged:
            return _too_old(sequence)
        receipt = self._receipt(client_id, sequence)
        if receipt is None and sequence <= session.expired:
            return _too_old(sequence)
        return receipt

    def remember(
        self, submission: Submission, transaction: Transaction, answer: Answer, index: int
    ) -> None:
        """Stores the first answer to an op id that `find_receipt` found to be new."""
        client_id, sequence = transaction.client_id, transaction.sequence
        session = self._sessions[client_id]
        if session is None:
            session = self._sessions[client_id] = Session(0, 0, 0, 0)
        made = self._made.get(client_id)
        if made is None:
            made = self._made[client_id] = Receipts({}, {})
            self._changed.add(client_id)
            session.last_index = index
        if isinstance(answer, Committed):
            made.committed[sequence] = answer.commit_ts
        else:
            made.refused[sequence] = codec.fingerprint(submission.transaction), answer
        if sequence > session.highest:
            session.highest = sequence
        if submission.acknowledged_through > session.acknowledged:
            session.acknowledged = submission.acknowledged_through

    # -- One group

    def end_group(self, index: int, committed_at_us: int, commit_ts: int) -> None:
        """Builds the rows of the group's receipts, and the row by which they expire."""
        if not self._made:
            return
        clients = {}
        for client_id, made in self._made.items():
            highest = clients[client_id] = max([*made.committed, *made.refused])
            self._rows_of(client_id)[highest] = codec.encode_receipts(made)
        self._groups[index] = codec.encode_receipt_group((committed_at_us, commit_ts), clients)
        self._made = {}

    def expire(self, committed_at_us: int, commit_ts: int, groups: int) -> None:
        """Deletes up to `groups` groups of receipts that are older than the window.

        committed_at_us: the time of the next group. commit_ts: the last one before it.
        """
        oldest_us = committed_at_us - limits.RECEIPT_WINDOW_US
        for _ in range(groups):
            group = self._oldest_group()
            if group is None:
                return
            index, row = group
            group_at_us, group_commit_ts = codec.decode_group_age(row)
            if group_at_us >= oldest_us or group_commit_ts >= commit_ts:
                return
            for client_id, highest in codec.decode_group_clients(row).items():
                self._expire_client(client_id, highest, index, group_commit_ts)
            self._groups[index] = None
            self.receipts_from = index + 1

    def horizon(self, now_us: int, commit_ts: int) -> tuple[int, bool]:
        """Returns the time before which no event has a receipt, and whether it is to rise soon.

        commit_ts: the last one.
        """
        group = self._oldest_group()
        oldest_us = now_us - limits.RECEIPT_WINDOW_US
        if group is None:
            return oldest_us, False
        group_at_us, group_commit_ts = codec.decode_group_age(group[1])
        if group_at_us >= oldest_us:
            return oldest_us, False
        return group_at_us, group_commit_ts < commit_ts

    def _expire_client(self, client_id: bytes, highest: int, index: int, commit_ts: int) -> None:
        session = self._session(client_id)
        if session is None:
            raise InvariantViolation(f"client {client_id.hex()} has receipts but no session")
        self._changed.add(client_id)
        self._rows_of(client_id)[highest] = None
        if highest > session.acknowledged:
            session.expired = max(session.expired, highest)
        if session.last_index == index:
            self._sessions[client_id] = None
            self.floor = max(self.floor, commit_ts + 1)

    def _oldest_group(self) -> tuple[int, bytes] | None:
        if not self._stored_groups_end:
            row = self._view.first(Table.RECEIPT_GROUPS, u64(self.receipts_from))
            if row is not None:
                return number_of(row[0]), row[1]
            self._stored_groups_end = True
        for index, made in self._groups.items():
            if made is not None:
                return index, made
        return None

    # -- Rows

    def _session(self, client_id: bytes) -> Session | None:
        if client_id in self._sessions:
            return self._sessions[client_id]
        row = self._view.get(Table.SESSIONS, client_id)
        session = None if row is None else codec.decode_session(row)
        self._sessions[client_id] = session
        return session

    def _rows_of(self, client_id: bytes) -> dict[int, bytes | None]:
        return self._rows.setdefault(client_id, {})

    def _receipt(self, client_id: bytes, sequence: int) -> Receipt | None:
        """Searches the new receipts, then the stored ones."""
        made = self._made.get(client_id)
        receipt = None if made is None else made.get(sequence)
        if receipt is not None:
            return receipt
        for highest, row in self._rows.get(client_id, {}).items():
            if row is not None and highest >= sequence:
                receipt = codec.decode_receipts(row).get(sequence)
                if receipt is not None:
                    return receipt
        return self._stored_receipt(client_id, sequence)

    def _stored_receipt(self, client_id: bytes, sequence: int) -> Receipt | None:
        changed = self._rows.get(client_id, {})
        least = sequence
        while True:
            row = self._view.first(Table.RECEIPTS, receipts_key(client_id, least))
            if row is None or not row[0].startswith(client_id):
                return None
            highest = number_of(row[0])
            # Rows that this apply deletes are still stored.
            if highest not in changed:
                receipt = codec.decode_receipts(row[1]).get(sequence)
                if receipt is not None:
                    return receipt
            least = highest + 1

    def add_rows(self, puts: list[Put], deletes: list[Delete]) -> None:
        """Adds the changed rows."""
        for client_id in self._changed:
            session = self._sessions[client_id]
            if session is not None:
                puts.append((Table.SESSIONS, client_id, codec.encode_session(session)))
            else:
                deletes.append((Table.SESSIONS, client_id))
        for client_id, rows in self._rows.items():
            for highest, row in rows.items():
                key = receipts_key(client_id, highest)
                if row is not None:
                    puts.append((Table.RECEIPTS, key, row))
                else:
                    deletes.append((Table.RECEIPTS, key))
        for index, row in self._groups.items():
            if row is not None:
                puts.append((Table.RECEIPT_GROUPS, u64(index), row))
            else:
                deletes.append((Table.RECEIPT_GROUPS, u64(index)))


def _too_old(sequence: int) -> Rejected:
    return Rejected(
        Reason.OP_ID_EXPIRED.value,
        f"the receipt of sequence {sequence} is no longer kept, so nobody knows whether it "
        "was committed; read the state, and use a new client id if it was not",
    )
