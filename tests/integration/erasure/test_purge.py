"""A marker that retention has trimmed leaves all files of real nodes, whose date the test moves."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from itertools import count
from threading import Event

import pytest
from statehouse.cli.main import run as statehousectl
from statehouse.errors import TrimmedError
from statehouse.integrations.chat import Chat
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.helpers.background import wait_for_background_work
from tests.helpers.daemon import running
from tests.helpers.markers import contains_marker, random_letters, read_files
from tests.helpers.moving_date import MovingDate
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def date(tmp_path, monkeypatch):
    return MovingDate(tmp_path / "date", monkeypatch)


def plant(client):
    """Write and delete a chat. Return its marker, and a test of whether it is trimmed."""
    marker = random_letters()
    client.retention.set(max_age=timedelta(hours=12))
    chat = Chat("ada", client, metadata={"user_id": "ada"})
    chat.append({"role": "user", "content": marker})
    client.set_attributes("chat/ada", {"email": marker})
    written = client.head().commit_ts
    chat.delete()

    def is_trimmed(client):
        with suppress(TrimmedError):
            client.scan_prefix("chat/ada", "", at=written)
            return False
        return True

    return marker, is_trimmed


def holders(cluster, marker):
    return [node.name for node in cluster.nodes if contains_marker(read_files(node.data), marker)]


def purges_of(node):
    return node.log.read_text().count("Trimmed history was purged from disk")


@contextmanager
def writing(cluster):
    """Commit all the time. A commit that fails, or is lost, fails the test."""
    stopped = Event()

    def write():
        with cluster.client(timeout=TIMEOUT_S) as client:
            for number in count():
                client.put("busy", f"k{number % 20}", [number, os.urandom(2000).hex()])
                if stopped.is_set():
                    assert client.get("busy", f"k{number % 20}")[0] == number
                    return

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writer.result()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("load", [nullcontext, writing], ids=["quiet", "busy"])
def test_a_marker_is_in_no_file_eight_days_after_its_trim(tmp_path, date, load):
    def finish_the_days_work():
        with load(cluster), cluster.client(timeout=TIMEOUT_S) as client:
            eventually(lambda: has_finished_pass(client))
            running = [node.client_address for node in cluster.nodes if node.pid()]
            wait_for_background_work(client, addresses=running)

    def has_finished_pass(client):
        ages_s = [each.status.retention_pass_age_s for each in cluster.reports() if each.status]
        return any(age_s is not None and age_s < 3600 for age_s in ages_s) and is_trimmed(client)

    with LocalCluster(tmp_path / "cluster") as cluster:
        with cluster.client(timeout=TIMEOUT_S) as client:
            marker, is_trimmed = plant(client)
            eventually(lambda: len(holders(cluster, marker)) == 3)
        cluster.stop_node(3)  # It misses the trim.
        for day in range(7):  # The trim is on day 0.
            date.advance(days=1.001)
            if day == 3:
                cluster.restart(3)
            if day:
                cluster.restart(2)
            finish_the_days_work()
            if day == 4:
                assert [purges_of(node) for node in cluster.nodes] == [0, 0, 0]
        terms = {report.status.term for report in cluster.reports()}
        with load(cluster):
            eventually(lambda: all(map(purges_of, cluster.nodes)), description="three purges")
        assert holders(cluster, marker) == []
        assert {report.status.term for report in cluster.reports()} == terms
        backup = tmp_path / "new.backup"
        assert statehousectl(["--url", cluster.endpoints, "backup", str(backup)]) == 0
        assert not contains_marker(backup.read_bytes(), marker)


@pytest.mark.timeout(600)
def test_a_node_that_is_stopped_during_a_purge_loses_nothing_and_repeats_it(tmp_path, date):
    values = {f"k{number}": os.urandom(500_000) for number in range(120)}
    with LocalCluster(tmp_path / "cluster", nodes=1) as cluster:
        node = cluster.node(1)
        with cluster.client(timeout=TIMEOUT_S) as client:
            for key, value in values.items():
                client.put("chat/ada-kept", key, value)
            marker, is_trimmed = plant(client)
            date.advance(days=1.001)
            eventually(lambda: is_trimmed(client))
        assert holders(cluster, marker)
        date.advance(days=6)
        for attempt, stop in enumerate([cluster.kill, cluster.stop_node, cluster.kill], start=1):
            while node.log.read_text().count("Purging trimmed history") < attempt:
                assert node.pid()
            stop(1)
            assert not purges_of(node)
            cluster.spawn(1)
        eventually(lambda: purges_of(node))
        assert not holders(cluster, marker)
        assert "FATAL" not in node.log.read_text()
        with cluster.client(timeout=TIMEOUT_S) as client:
            assert all(client.get("chat/ada-kept", key) == value for key, value in values.items())
        assert statehousectl(["--url", cluster.endpoints, "verify"]) == 0


ALWAYS_COMPACTING = """
from statehouse_server.core.keys import Table
from statehouse_server.daemon import main
from statehouse_server.node import node

def compact_for_ever(store):
    with store._retained() as database:
        while True:
            database.compact_range(Table.RECORDS, b"a", b"z")

async def job(store):
    await node.call_in_thread(lambda: compact_for_ever(store), "compact")

node.merge_small_files = job
main()
"""


def test_a_node_that_is_stopped_during_a_compaction_exits_cleanly(tmp_path):
    options = ["--data", str(tmp_path / "data"), "--listen", "127.0.0.1:0"]
    command, log = [sys.executable, "-c", ALWAYS_COMPACTING, *options], tmp_path / "log"
    with running(command, log) as (process, _):
        pass
    assert process.returncode == 0, log.read_text()


def test_an_embedded_node_purges_while_a_program_has_it_open(tmp_path, date):
    directory = tmp_path / "data"
    with Statehouse(directory) as client:
        marker, is_trimmed = plant(client)
    date.advance(days=1.001)
    with Statehouse(directory) as client:
        client.put("other", "key", 1)
        eventually(lambda: is_trimmed(client))
    assert contains_marker(read_files(directory), marker)
    date.advance(days=6)
    with Statehouse(directory) as client:
        client.head()
        eventually(lambda: not contains_marker(read_files(directory), marker))
