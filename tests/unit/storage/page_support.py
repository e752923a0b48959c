"""Reads of pages from a store that has no node."""

from contextlib import closing

from statehouse_server.core.pages import AgentScan, picked
from statehouse_server.storage.integrity.verified_agents import VerifiedAgents

from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import Writer


class PagedStore(OnRocksDB):
    def __init__(self, path):
        super().__init__(path)
        self._writer = Writer()

    @property
    def pool(self):
        return self.store.page_pool

    def write(self, *operations):
        self.commit(self._writer.submit(*operations))
        return self.store.head.commit_ts

    def forget_reads(self):
        """As a restart does."""
        self.store.page_pool = self.pool.successor(self.store.head.commit_ts)
        self.store.verified_agents = VerifiedAgents()

    def read(self, scope, at=None, may_read=None, is_hit=lambda row: False):
        """Returns the rows of a scope, and checks the agents of the hits as a selection does."""
        rows = []
        with self.view() as view:
            reader = view.page_reader(view.commit_ts if at is None else at)
            for part in reader.parts(scope, None, may_read):
                for span in reader.spans(part) if isinstance(part, AgentScan) else [part]:
                    rows += picked(span.page.rows, span.indexes) if span else []
            for row in filter(is_hit, rows):
                list(reader.check_agent_of(row.row_key))
        return rows


def paged_store(tmp_path):
    """The body of a fixture."""
    with closing(PagedStore(tmp_path)) as store:
        yield store
