"""When a node purges trimmed history. tests/integration/erasure/test_purge.py has real journals."""

import asyncio
import os
import time
from contextlib import asynccontextmanager
from functools import partial, wraps
from types import SimpleNamespace

import pytest
from statehouse.cli.main import run as statehousectl
from statehouse_server.core.keys import Table
from statehouse_server.node import clock_jumps, purge, purge_schedule, retention
from statehouse_server.node.node import Node
from statehouse_server.node.purge import PurgeWorker
from statehouse_server.storage.compaction import CompactionError

from statehouse import Statehouse, forgetting
from tests.helpers import served_node
from tests.helpers.markers import contains_marker, random_letters, read_files
from tests.helpers.served_node import operation, rule, run, serving

DAY_US = 86_400 * 1_000_000
MIB = 1024 * 1024


class Site:
    """A node whose date the test moves, and whose background work it runs step by step."""

    def __init__(self, directory):
        self.directory, self.days = directory, 0

    def now_us(self):
        return time.time_ns() // 1000 + int(self.days * DAY_US)

    @asynccontextmanager
    async def running(self):
        """Leaving the block is a crash: the node saves nothing."""
        async with serving(self.directory, now_us=self.now_us) as self.server:
            node = self.node = self.server.node
            for task in node._work:
                task.cancel()
            self.store, self.schedule = node._store, node._purge_schedule
            self.worker = PurgeWorker(node._settings, self.store, self.schedule, node._erasure)
            yield

    async def trim_a_marker(self):
        marker = random_letters()
        await self.commit(rule("a", versions=1))
        await self.commit(operation("a", "k", f'"{marker}"'))
        self.store._database.flush()
        await self.commit(operation("a", "k", "0"))
        self.days += 0.1
        await self.run_pass()
        assert self.is_on_disk(marker)
        return marker

    async def commit(self, change):
        """Commit as a new client, because the session of an earlier one may have expired."""
        op_id = {
            "client_id": os.urandom(16),
            "sequence": 1,
            "born_at": self.store.head.commit_ts,
        }
        await self.server.call("state", "Commit", op_id=op_id, operations=[change])

    async def run_pass(self):
        for _ in range(2):
            await self.server.trim_step()

    def tick(self):
        self.schedule.save()
        if self.schedule.is_due():
            self.worker._advance()

    def is_on_disk(self, marker):
        return contains_marker(read_files(self.directory), marker)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    monkeypatch.setattr(retention, "is_due", lambda *_, **__: False)
    return Site(tmp_path)


def on_site(scenario):
    """Make a test of an async function, which takes fixtures as usual."""

    @wraps(scenario)
    def test(**fixtures):
        run(partial(scenario, **fixtures))

    return test


@on_site
async def test_a_purge_is_due_after_five_to_six_days_despite_daily_crashes(site):
    async with site.running():
        marker = await site.trim_a_marker()
        site.tick()
    for days in (1, 1, 1, 1, 0.99):
        site.days += days
        async with site.running():
            site.tick()
    assert site.is_on_disk(marker)
    site.days += 1.02
    async with site.running():
        site.tick()
        assert not site.is_on_disk(marker)
        assert not site.schedule.is_due()


@on_site
async def test_passes_that_trim_nothing_cause_no_purge(site):
    async with site.running():
        await site.trim_a_marker()
        site.days += 6
        site.tick()
        await site.run_pass()
        await site.node.shutdown(1)
    site.days += 30
    async with site.running():
        await site.run_pass()
        site.days += 30
        assert not site.schedule.is_due()


@on_site
async def test_a_trim_just_before_a_crash_is_purged(site):
    async with site.running():
        await site.trim_a_marker()
        site.days += 6
        site.tick()
        marker = await site.trim_a_marker()
    site.days += 6
    async with site.running():
        site.tick()
        assert not site.is_on_disk(marker)


@pytest.mark.parametrize("content", [None, "{", '{"database": 1}'])
def test_without_a_usable_record_a_purge_is_due_at_once(site, content):
    async def scenario():
        async with site.running():
            marker = await site.trim_a_marker()
        if content:
            (site.directory / "data/state" / purge_schedule.FILE_NAME).write_text(content)
        async with site.running():
            site.tick()
            assert not site.is_on_disk(marker)

    run(scenario)


@on_site
async def test_a_date_that_was_wrong_does_not_postpone_a_purge(site):
    site.days = 3650
    async with site.running():
        marker = await site.trim_a_marker()
        site.tick()
    site.days = 0
    async with site.running():
        site.tick()
        assert not site.is_on_disk(marker)


@on_site
async def test_a_member_that_catches_up_counts_from_the_time_of_the_trim(site, monkeypatch):
    async with site.running():
        own_now_us = site.store.now_us
        monkeypatch.setattr(site.store.cluster_clock, "now_us", own_now_us)
        monkeypatch.setattr(site.store, "now_us", lambda: own_now_us() + 3 * DAY_US)
        await site.trim_a_marker()
        assert not site.schedule.is_due()
        site.days += 3
        assert site.schedule.is_due()


@on_site
async def test_a_member_whose_clock_is_far_ahead_does_not_purge_all_the_time(site, monkeypatch):
    async with site.running():
        own_now_us = site.store.now_us
        monkeypatch.setattr(site.store.cluster_clock, "now_us", own_now_us)
        monkeypatch.setattr(site.store, "now_us", lambda: own_now_us() + 30 * DAY_US)
        await site.trim_a_marker()
        site.tick()
        await site.trim_a_marker()
        assert not site.schedule.is_due()


@on_site
async def test_a_snapshot_is_purged_at_once(site):
    async with site.running():
        marker = await site.trim_a_marker()
        copy = site.directory.with_name(f"{site.directory.name}-snapshot")
        site.store.checkpoint(copy)
        site.days += 6
        site.tick()
        site.store.install(copy)
        assert site.is_on_disk(marker)
        site.tick()
        assert not site.is_on_disk(marker)
        assert site.schedule.is_saved()


@on_site
async def test_a_purge_is_late_until_a_reader_has_released_the_old_files(site):
    async with site.running():
        marker = await site.trim_a_marker()
        reader = site.store._database.snapshot(Table.RECORDS)
        site.days += 8
        site.tick()
        assert site.is_on_disk(marker)
        status = await site.server.call("cluster", "Status")
        assert status.purge_overdue_s == pytest.approx(86_400, abs=600)
        del reader
        site.tick()
        assert not site.is_on_disk(marker)
        assert site.node.status().purge_overdue_s == 0


@on_site
async def test_what_is_trimmed_during_a_purge_gets_the_next_one(site):
    async with site.running():
        await site.trim_a_marker()
        site.days += 6
        site.worker._old_files = site.worker._compact()
        marker = await site.trim_a_marker()
        site.tick()
        assert not site.schedule.is_due()
        site.days += 6
        site.tick()
        assert not site.is_on_disk(marker)


@on_site
async def test_a_backup_says_if_its_node_could_not_purge_first(site, monkeypatch):
    async def may_hold_erased():
        messages = await site.server.call("cluster", "CopyState")
        (copy,) = [message.copy for message in messages if message.HasField("copy")]
        return copy.may_hold_erased

    def compact_erased(_after):
        raise CompactionError("a database file is corrupt")

    async with serving(site.directory) as site.server:
        site.store = site.server.node._store
        await site.commit(operation("a", "k", "0"))
        with monkeypatch.context() as patch:
            patch.setattr(site.store, "compact_erased", compact_erased)
            erasure = {"system_change": {"erasure": {"key": "k"}}}
            await site.commit(operation("a", "", None) | erasure)
            assert await may_hold_erased()
        assert not await may_hold_erased()


@on_site
async def test_a_purge_waits_for_a_backup_and_leaves_the_reserve_free(site, monkeypatch):
    async with site.running():
        marker = await site.trim_a_marker()
        site.days += 6
        backup = site.node.copy_state(())
        while await anext(backup) is None:
            pass
        files = site.store.table_files()
        with pytest.raises(CompactionError, match="a backup"):
            site.tick()
        assert [chunk async for chunk in backup]
        while purge.list_checkpoints(site.node._settings):
            await asyncio.sleep(0.01)

        with monkeypatch.context() as patch:
            object.__setattr__(site.node._settings.bounds, "disk_reserve_bytes", 64 * MIB)
            usage = SimpleNamespace(free=64 * MIB + 1)
            patch.setattr(purge.shutil, "disk_usage", lambda _: usage)
            with pytest.raises(CompactionError, match="64 MiB of free disk space"):
                site.tick()
        assert site.store.table_files() == files
        site.tick()
        assert not site.is_on_disk(marker)


@pytest.mark.parametrize(("deadline_days", "overdue_days"), [(0, None), (1, 9), (30, 0)])
def test_the_setting_changes_the_deadline(site, monkeypatch, deadline_days, overdue_days):
    async def scenario():
        async with site.running():
            await site.trim_a_marker()
            site.days += 10
            overdue_s = site.node.status().purge_overdue_s
            assert (overdue_s and overdue_s // 86_400) == overdue_days

    monkeypatch.setattr(served_node, "Node", partial(Node, purge_deadline_days=deadline_days))
    run(scenario)


@pytest.mark.parametrize(("deadline_days", "fate"), [(7, "within 7 day(s)"), (0, "indefinitely")])
@on_site
async def test_forget_says_what_it_searched(site, monkeypatch, capsys, deadline_days, fate):
    monkeypatch.setattr(served_node, "Node", partial(Node, purge_deadline_days=deadline_days))

    def forget():
        command = ["forget", "user_id=ada", "--check", "walrus", "--dry-run"]
        assert statehousectl(["--url", site.server.address, "--namespace", "ns", *command]) == 0
        with Statehouse(site.server.address, "ns") as client:
            report = forgetting.forget(client, metadata={"user_id": "ada"}, dry_run=True)
        return capsys.readouterr().out, report.trimmed

    async with site.running():
        await site.commit(rule("a", versions=1))
        output, trimmed = await asyncio.to_thread(forget)
        assert "Searched all history: not found." in output
        assert "trimmed" not in output + trimmed
        await site.trim_a_marker()
        output, trimmed = await asyncio.to_thread(forget)
        assert f"Searched the kept history: not found.\n{trimmed}" in output
        assert fate in trimmed


def test_nodes_have_different_offsets():
    due_days = {purge_schedule.due_us(f"uuid-{n}", 7 * DAY_US) / DAY_US for n in range(100)}
    assert 5 <= min(due_days) < 5.1 < 5.9 < max(due_days) < 6
