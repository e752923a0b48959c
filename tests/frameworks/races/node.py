"""The explorer's node: the real services and store in this process, with a clock to move."""

import asyncio
import re
import time
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest
from statehouse.errors import TrimmedError
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Submission
from statehouse_server.node import clock_jumps
from statehouse_server.node.erasure import ErasureWorker
from statehouse_server.node.retention import RetentionWorker
from statehouse_server.node.text_extractor import TextExtractor
from statehouse_server.storage.state_store import StateStore

from statehouse import AsyncStatehouse
from tests.frameworks.races.model import MARKER
from tests.helpers.served_node import serving
from tests.helpers.waiting import TIMEOUT_S

DAY_US = 24 * 60 * 60 * 1_000_000


class Node:
    """A node for several schedules, and a client of it."""

    def __init__(self, directory):
        self.directory = directory
        self._days_ahead = 0

    @asynccontextmanager
    async def running(self):
        # Markers are sought in the rows. Purging the files too would take most of the time.
        purged_at_once = property(lambda store: store.head.erased[0])
        with (
            patch.object(ErasureWorker, "clear_disk", _stay_idle),
            patch.object(StateStore, "erased_through", purged_at_once),
            patch.object(TextExtractor, "run", _stay_idle),
            # Only `trim` starts a pass, and it must not wait for the new date to be trusted.
            patch.object(RetentionWorker, "run", _stay_idle),
            patch.object(clock_jumps, "_DISTRUST_US", 0),
        ):
            async with (
                serving(self.directory, now_us=self._now_us) as self._served,
                AsyncStatehouse(self._served.address, timeout=TIMEOUT_S) as self.client,
            ):
                self.address = self._served.address
                self._store = self._served.files.store
                # An erasure would wait for the second member that the fake reports.
                consensus = self._served.consensus
                consensus.other = consensus.me
                consensus.set_status()
                yield self

    async def finish_erasures(self):
        """Apply the remaining steps of all erasures now, instead of at the node's next poll."""
        while self._store.head.erasures:
            await self._served.node.commit(Submission(0, 0, b""))

    def stored_markers(self):
        """Return the namespace and the name of each marker in any row of any table."""
        found = set()
        for table in Table:
            for _, row in self._store._database.forward(table, b"", b""):
                found.update(re.findall(MARKER, bytes(row).decode("latin-1")))
        return found

    async def trim(self, clients):
        """Let two days pass, and trim these clients' namespaces with the strictest rule."""
        canary = self.client.with_options(namespace="canary")
        replaced_at = await canary.put("canary", "key", 1)
        await canary.put("canary", "key", 2)
        for client in (canary, *clients):
            await client.retention.set(versions=1)
        self._days_ahead += 2
        await canary.put("canary", "later", 1)
        is_sweeping = True
        while is_sweeping:
            await self._served.trim_step()
            with self._store.view() as view:
                is_sweeping = bool(view.sweep.through)
        with pytest.raises(TrimmedError):
            await canary.get("canary", "key", at=replaced_at)

    def _now_us(self):
        return time.time_ns() // 1000 + self._days_ahead * DAY_US


async def _stay_idle(_worker):
    await asyncio.Event().wait()
