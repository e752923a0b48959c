"""Stores that are backed up, export their erasure logs, and are restored from each other."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace

from statehouse._client.calls import cluster as cluster_calls
from statehouse_cluster.interfaces import Entry, Position
from statehouse_proto.v2.history_pb2 import ListErasuresResponse
from statehouse_server.core.codec import encode_entry_body
from statehouse_server.core.model import Rejected
from statehouse_server.core.system_records import Erasure
from statehouse_server.recovery.commits import append
from statehouse_server.recovery.restore import restore
from statehouse_server.rpc.services.history import HistoryService
from statehouse_server.storage.state_store import StateStore

from tests.helpers.backups import back_up
from tests.oracle.writing import START_US, Writer, entry_body, system_operation


class Cluster:
    """A store, with the real service and client call for its export."""

    def __init__(self, world, directory, cluster_id):
        self.world, self.cluster_id = world, cluster_id
        self.store = StateStore(directory / "state", now_us=world.now_us)
        world.stores.append(self.store)

    def apply(self, *submissions, **steps):
        index, term = self.store.position()
        position = Position(index + 1, term)
        body = encode_entry_body(entry_body(*submissions, at_us=self.world.now_us(), **steps))
        return self.store.apply([Entry(*position, body)], position, None)[0]

    def commit(self, *operations, finish=True, **fields):
        writer = Writer(client=next(self.world.numbers))
        [result] = self.apply(
            writer.submit(*operations, born_at=self.store.head.commit_ts, **fields)
        )
        assert not isinstance(result, Rejected), result
        while finish and self.store.head.erasures:
            append(self.store)
        return self.store.head.commit_ts

    def erase(self, *selection, agent="a", **options):
        return self.commit(system_operation(Erasure(*selection, **options), agent=agent))

    def back_up(self):
        paths = self.world.path(), self.world.path()
        return back_up(self.store, *paths, cluster_id=self.cluster_id)

    def export(self, after=0):
        status = SimpleNamespace(cluster_id=self.cluster_id, origin=self.store.origin)

        @asynccontextmanager
        async def view(_request):
            with self.store.view() as opened:
                yield opened

        async def stream(rows, _size_of, build):
            yield build(list(rows)).SerializeToString()

        backend = SimpleNamespace(status=lambda: status)
        reads = SimpleNamespace(view=view, stream=stream, backend=backend, now_us=self.world.now_us)
        service = HistoryService(reads)

        async def collect(request):
            messages = service.list_erasures(request)
            return [ListErasuresResponse.FromString(message) async for message in messages]

        return asyncio.run(cluster_calls.export_erasures(SimpleNamespace(collect=collect), after))

    def is_erased(self, at, key="k", agent="a"):
        with self.store.view() as view:
            return view.get("default", agent, key, at).erased

    def agents(self):
        with self.store.view() as view:
            return [row.agent_id for row in view.agents("default") if row]


class World:
    """Clusters that are restored from each other."""

    def __init__(self, directory):
        self.directory, self.numbers, self.stores, self.warnings = directory, count(1), [], []
        self.offset_us = 0

    def now_us(self):
        return START_US + self.offset_us + 1000 * next(self.numbers)

    def path(self):
        return self.directory / str(next(self.numbers))

    def new(self, cluster_id="first"):
        directory = self.path()
        directory.mkdir()
        return Cluster(self, directory, cluster_id)

    def restore(self, backup, *log, at=None, **options):
        self.target = self.path()
        self.restored = restore(
            backup,
            self.target,
            name="n1",
            peer_address="p",
            client_address="c",
            now_us=self.now_us,
            at=at,
            erasure_log=log,
            warn=self.warnings.append,
            **options,
        )
        cluster = Cluster(self, self.target, self.restored.cluster.cluster_id)
        with cluster.store.view() as view:
            assert [row.fault for row in view.verify() if row and row.fault] == []
        return cluster
