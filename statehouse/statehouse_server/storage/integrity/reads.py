"""The part of a view that checks what is stored."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from statehouse_server.storage.integrity.verification import Verification
from statehouse_server.storage.integrity.verified_reads import Known, ReadVerifier

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from statehouse_server.core.query_results import VerifyRow
    from statehouse_server.storage.events import Events
    from statehouse_server.storage.integrity.verified_reads import Proven
    from statehouse_server.storage.mvcc.lineage import Lineage
    from statehouse_server.storage.mvcc.records import Records
    from statehouse_server.storage.table_rows import Rows


class ProofReads:
    """Checks the record of everything, or of an agent before it is read."""

    commit_ts: int
    chain_head: bytes
    _rows: Rows
    _lineage: Lineage
    _records: Records
    _proven: set[Proven]

    @property
    def _events(self) -> Events:
        raise NotImplementedError

    def verify(
        self, after: int = 0, namespace: str | None = None, agent_id: str | None = None
    ) -> Iterator[VerifyRow | None]:
        """Checks each event against the chain, and each value against its event.

        Yields progress now and then; the last row has the result. The events of an agent are each
        checked against those beside them. Raises ValueError for an agent without a namespace or the
        reverse, an agent with `after`, or `after` beyond the view.
        """
        if (namespace is None) != (agent_id is None):
            raise ValueError("what is verified is everything, or one agent of one namespace")
        if not 0 <= after <= self.commit_ts:
            raise ValueError(f"commit_ts {after} is not between 0 and {self.commit_ts}")
        checks = Verification(self._events, self._rows)
        if namespace is None or agent_id is None:
            return checks.everything(after, self.commit_ts, self.chain_head)
        if after:
            raise ValueError("an agent's events are verified from its first")
        names = namespace, agent_id
        return checks.agent(self._lineage, names, self.commit_ts, self.chain_head)

    def prove(
        self,
        namespace: str,
        agent_id: str,
        keys: Collection[str] = (),
        commit_ts: int = 0,
        chain_hash: bytes = b"",
    ) -> Iterator[None]:
        """Proves which keys an agent holds; from then on, all that this view reads is checked.

        keys: only these will be read, as they are now; empty: anything. commit_ts, chain_hash: a
        commit that history must hold. Yields None now and then. Raises RequestError with the reason
        REWRITTEN if anything is not what was committed.
        """
        self._records.guard = self._proving
        return self._proving.prove((namespace, agent_id), keys, Known(commit_ts, chain_hash))

    @cached_property
    def _proving(self) -> ReadVerifier:
        return ReadVerifier(
            self._rows, self._events, self._lineage, self._proven, self.commit_ts, self.chain_head
        )
