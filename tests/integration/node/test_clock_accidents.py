"""What each accident with a clock destroys: the table of docs/operations/nodes.md.

Every store keeps 30 days of history. It has a value that was replaced today, and a thread that was
active today. All clocks are injected, so that an hour passes at once.
"""

import asyncio
import dataclasses
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from statehouse.cli.main import run as statehousectl
from statehouse.conversations import tag_thread
from statehouse.errors import PointOutOfRangeError, TrimmedError
from statehouse_cluster.interfaces import Member, MemberStatus
from statehouse_server.node import clock, clock_jumps, retention

from statehouse import AsyncStatehouse, Statehouse
from tests.compat.frozen import set_clock
from tests.helpers.served_node import run, serving

pytestmark = pytest.mark.extended

MINUTE, HOUR, DAY = 60, 3600, 86_400
EXPIRE = ["expire", "--idle", "30d", "--yes", "-o", "json"]


class Site:
    """The leader of three members. The test sets their clocks, and lets real time pass."""

    def __init__(self, directory):
        self._directory = directory
        self._running = AsyncExitStack()
        self._start = datetime(2040, 1, 1, tzinfo=UTC)
        self.elapsed_s = 0
        self.leader_ahead_s = self.followers_ahead_s = 0

    @property
    def now(self):
        """The true time."""
        return self._start + timedelta(seconds=self.elapsed_s)

    def _leader_us(self):
        return (int(self.now.timestamp()) + self.leader_ahead_s) * 10**6

    async def start(self):
        self.server = await self._running.enter_async_context(
            serving(self._directory, self._leader_us)
        )
        self.client = await self._running.enter_async_context(AsyncStatehouse(self.server.address))
        consensus = self.server.consensus
        third = MemberStatus(Member("n3", "uuid-3", "127.0.0.1:3", "127.0.0.1:33"), True, True, 0)
        members = (*consensus.status().members, third)
        consensus._status = dataclasses.replace(consensus.status(), members=members)
        self._report_offsets()

    async def stop(self):
        await self.server.node.drain()
        await self._running.aclose()

    async def restart(self, *, after=0, ahead=None):
        await self.stop()
        self.elapsed_s += after
        if ahead is not None:
            self.leader_ahead_s = self.followers_ahead_s = ahead
        await self.start()

    async def set_all(self, ahead_s):
        self.followers_ahead_s = ahead_s
        await self.set_leader(ahead_s)

    async def set_leader(self, ahead_s):
        self.leader_ahead_s = ahead_s
        self._report_offsets()

    def _report_offsets(self):
        offset_s = self.followers_ahead_s - self.leader_ahead_s
        self.server.consensus.clocks_ahead = {"n2": offset_s, "n3": offset_s}

    async def wait(self, seconds):
        self.elapsed_s += seconds

    async def advance_all(self, seconds):
        """Move the date, but not the monotonic clocks."""
        await self.set_all(self.leader_ahead_s + seconds)

    async def write(self):
        await self.client.put("other", "key", self.elapsed_s)

    async def delete_by_age(self):
        """Let retention do all that is due, and run the job that expires threads."""
        while self.server.node._retention.start_if_due():
            await asyncio.sleep(0.01)
        assert await asyncio.to_thread(statehousectl, [*EXPIRE, "--url", self.server.address]) == 0


def fill(client):
    """Return the commit whose state is history from now on."""
    client.retention.set(max_age=timedelta(days=30))
    replaced = client.put("bot", "answer", "first")
    client.put("bot", "answer", "second")
    with client.begin_transaction() as tx:
        tx.write("thread", "message", "hello")
        tag_thread(tx, "thread", "custom")
    return replaced


def survivors(client, replaced):
    kept = {"thread"} & set(client.list_agents())
    try:
        assert client.get("bot", "answer", at=replaced) == "first"
    except TrimmedError:
        return kept
    return kept | {"history"}


@pytest.fixture
def on_site(tmp_path, monkeypatch):
    """Run `scenario(site)` on a filled store."""
    site = Site(tmp_path)
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic_ns=lambda: site.elapsed_s * 10**9))
    monkeypatch.setattr(retention, "_CATCH_UP_S_MAX", 60.0)

    def call(function, *arguments):
        with Statehouse(site.server.address) as client:
            return function(client, *arguments)

    async def play(scenario):
        await site.start()
        try:
            replaced = await asyncio.to_thread(call, fill)
            site.survivors = lambda: asyncio.to_thread(call, survivors, replaced)
            await site.wait(MINUTE)
            await site.write()
            await scenario(site)
        finally:
            await site.stop()

    return lambda scenario: run(play, scenario)


def step(method, *arguments, **options):
    return lambda site: method(site, *arguments, **options)


WRITE, RESTART = step(Site.write), step(Site.restart)
JUMP = step(Site.set_all, 100 * DAY)
WRONG_START = step(Site.restart, ahead=100 * DAY)
START_IN_1970 = step(Site.restart, ahead=-int(datetime(2040, 1, 1, tzinfo=UTC).timestamp()))
CORRECTION = step(Site.set_all, 0)
NEXT_MONTH = step(Site.restart, after=31 * DAY)
HALF_AN_HOUR = step(Site.wait, 31 * MINUTE)
A_DAY = step(Site.wait, DAY)
# To a node, sleeping looks exactly like a wrong step.
SLEEP, SLIP = step(Site.advance_all, 5 * DAY), step(Site.advance_all, 6 * DAY)
FIFTY_MINUTES = step(Site.wait, 50 * MINUTE)
SHORT_WAKE = [SLEEP, WRITE, FIFTY_MINUTES]
# A virtual machine that is suspended whenever it is idle.
NAP = [step(Site.advance_all, 10 * MINUTE), WRITE, step(Site.wait, 20 * MINUTE)]
BUSY_WEEKS = [step(Site.wait, 20 * DAY), WRITE]
ALL, NOTHING = {"thread", "history"}, set()
JUMPED, FUTURE, SKEW = "the date has jumped ahead", "the last commit is dated", "those of a quorum"

# Retention and `expire` run after every step. Then this is left, and the status says this.
ACCIDENTS = {
    "none, for a day": ([step(Site.wait, DAY), RESTART], ALL, ""),
    "none, for 100 idle days": ([step(Site.wait, 100 * DAY), WRITE], NOTHING, ""),
    "all clocks jump": ([JUMP, WRITE, HALF_AN_HOUR], ALL, JUMPED),
    "all start ahead": ([WRONG_START, WRITE, HALF_AN_HOUR], ALL, JUMPED),
    "a restart after a jump": ([JUMP, WRITE, RESTART], ALL, JUMPED),
    "a restart after a wrong start": ([WRONG_START, WRITE, HALF_AN_HOUR, RESTART], ALL, JUMPED),
    "a restart after a small jump": ([step(Site.set_all, DAY), WRITE, RESTART], ALL, JUMPED),
    "a second jump": ([JUMP, WRITE, step(Site.set_all, 200 * DAY), WRITE], ALL, JUMPED),
    "a partial correction": ([JUMP, step(Site.set_all, 50 * DAY), HALF_AN_HOUR], ALL, JUMPED),
    "corrected before a commit": ([WRONG_START, CORRECTION, WRITE], ALL, ""),
    "corrected by a restart": ([WRONG_START, step(Site.restart, ahead=0)], ALL, ""),
    "corrected after a commit": ([JUMP, WRITE, CORRECTION, step(Site.wait, DAY)], ALL, FUTURE),
    "wrong again at the next start": ([JUMP, WRITE, CORRECTION, WRONG_START], ALL, JUMPED),
    "wrong at each start": (
        [WRONG_START, WRITE, CORRECTION, A_DAY] * 3,
        ALL,
        FUTURE,
    ),
    "a correct start after a correction": ([JUMP, CORRECTION, *BUSY_WEEKS, RESTART], ALL, ""),
    "outlasts the hour": ([JUMP, WRITE, HALF_AN_HOUR, RESTART, HALF_AN_HOUR], NOTHING, ""),
    "a start in 1970": ([START_IN_1970, CORRECTION, WRITE], ALL, JUMPED),
    "all clocks fall behind": ([step(Site.set_all, -DAY), WRITE], ALL, FUTURE),
    "the leader is ahead": ([step(Site.set_leader, 100 * DAY), step(Site.wait, DAY)], ALL, SKEW),
    "the leader was ahead": ([step(Site.set_leader, 100 * DAY), WRITE, CORRECTION], ALL, ""),
    "the leader was behind": ([step(Site.set_leader, -100 * DAY), WRITE, CORRECTION], ALL, ""),
    "a month's stop": ([NEXT_MONTH, WRITE], ALL, JUMPED),
    "an hour after that": ([NEXT_MONTH, WRITE, HALF_AN_HOUR, HALF_AN_HOUR], NOTHING, ""),
    "a short run each month": ([NEXT_MONTH, WRITE, NEXT_MONTH, WRITE], NOTHING, JUMPED),
    "only `expire` each month": ([NEXT_MONTH, NEXT_MONTH], {"history"}, JUMPED),
    "never awake for an hour": (SHORT_WAKE * 8, NOTHING, JUMPED),
    "never awake for an hour, and idle": ([SLEEP, FIFTY_MINUTES] * 8, NOTHING, JUMPED),
    "asleep for less than the rule": (SHORT_WAKE * 5, ALL, JUMPED),
    "a wrong step on a host that sleeps": (
        [*SHORT_WAKE * 5, SLIP, WRITE, HALF_AN_HOUR],
        ALL,
        JUMPED,
    ),
    "two wrong steps within the hour": ([*BUSY_WEEKS, SLIP, WRITE, SLIP, WRITE, SLIP], ALL, JUMPED),
    "a jump between two sleeps": ([*SHORT_WAKE * 2, JUMP, WRITE, *SHORT_WAKE], ALL, JUMPED),
    "a jump that outlasts two wakes": ([JUMP, WRITE, *SHORT_WAKE * 3], NOTHING, JUMPED),
}


@pytest.mark.parametrize("name", ACCIDENTS)
def test_what_an_accident_deletes(on_site, name):
    steps, expected, fault = ACCIDENTS[name]

    async def scenario(site):
        for take_step in steps:
            await take_step(site)
            await site.delete_by_age()
        assert await site.survivors() == expected
        status = await site.client.cluster.status()
        assert fault in status.expiry_fault if fault else not status.expiry_fault
        if name == "all start ahead":
            assert status.retention_pass_age_s < DAY

    on_site(scenario)


async def _nap_for_two_hours(site):
    for take_step in NAP * 4:
        await take_step(site)
        await site.delete_by_age()


def test_a_host_that_only_naps_trims_what_is_old_enough(on_site):
    async def scenario(site):
        await site.wait(30 * DAY - 3 * HOUR)
        await _nap_for_two_hours(site)
        assert await site.survivors() == ALL
        await _nap_for_two_hours(site)
        assert "history" not in await site.survivors()

    on_site(scenario)


def test_quick_wrong_steps_on_a_host_that_naps_are_believed_for_a_week_in_total(on_site):
    async def scenario(site):
        await site.wait(22 * DAY)
        await _nap_for_two_hours(site)
        for take_step in [step(Site.advance_all, DAY), WRITE, step(Site.wait, 3)] * 12:
            await take_step(site)
            await site.delete_by_age()
        assert await site.survivors() == ALL
        fault = (await site.client.cluster.status()).expiry_fault
        assert "a rule of a week or less does not protect" in fault

    on_site(scenario)


def test_a_host_that_is_awake_for_a_quarter_of_an_hour_a_day_trims(on_site):
    day = [step(Site.advance_all, DAY - 15 * MINUTE), WRITE, step(Site.wait, 15 * MINUTE)]

    async def scenario(site):
        await site.wait(20 * DAY)
        for take_step in day * 13:
            await take_step(site)
            await site.delete_by_age()
        assert "history" not in await site.survivors()

    on_site(scenario)


def test_a_nap_does_not_use_up_the_hour_of_a_wrong_step(on_site):
    async def scenario(site):
        await site.wait(27 * DAY)
        await _nap_for_two_hours(site)
        for take_step in [SLIP, WRITE, *NAP * 2]:
            await take_step(site)
            await site.delete_by_age()
        assert await site.survivors() == ALL

    on_site(scenario)


@pytest.mark.parametrize("ahead_s", [-DAY, -7, 7, 30 * MINUTE, 3650 * DAY])
def test_two_clocks_outvote_the_leaders(on_site, ahead_s):
    async def scenario(site):
        await site.set_leader(ahead_s)
        await site.wait(4)
        await site.client.put("bot", "answer", "third")
        written_at = site.now
        await site.wait(2)
        assert (await site.client.head()).committed_at == written_at
        # These clocks stand still, and a read at their very time would wait for it to pass.
        just_now = site.now - timedelta(microseconds=1)
        assert await site.client.get("bot", "answer", at=just_now) == "third"
        before = written_at - timedelta(seconds=1)
        assert await site.client.get("bot", "answer", at=before) == "second"

    on_site(scenario)


def test_after_a_wrong_date_ttls_end_and_a_read_at_the_present_time_is_refused(on_site):
    async def scenario(site):
        client, before = site.client, site.now
        await site.wait(1)
        await JUMP(site)
        await client.put("codes", "at the wrong date", 1, ttl=MINUTE)
        await CORRECTION(site)
        await client.put("codes", "later", 1, ttl=MINUTE)
        await client.put("bot", "answer", "third")
        for time in (site.now - timedelta(microseconds=1), site.now + timedelta(days=99)):
            with pytest.raises(PointOutOfRangeError, match="the last commit is dated 100 days"):
                await client.get("bot", "answer", at=time)
        assert await client.get("bot", "answer", at=before) == "second"
        dated = (await client.head()).committed_at
        assert await client.get("bot", "answer", at=dated) == "third"
        while await client.list_keys("codes"):
            await site.wait(MINUTE)
            await asyncio.sleep(0.1)
        assert site.elapsed_s < DAY

    on_site(scenario)


def test_a_jump_is_logged_and_expire_names_both_doubts(on_site, monkeypatch, capsys):
    logged = asyncio.Queue()
    log = SimpleNamespace(
        warning=lambda _, detail: logged.put_nowait(detail), debug=lambda *_, **__: None
    )
    monkeypatch.setattr(retention, "_log", log)

    async def scenario(site):
        await WRONG_START(site)
        assert "If the date is right, nothing needs doing" in await logged.get()
        await site.delete_by_age()

    on_site(scenario)
    warnings = capsys.readouterr().err
    assert "this host's clock says" in warnings
    assert "idleness is counted only up to 2040-01-01 00:01:00Z" in warnings


def test_a_damaged_record_of_jumps_does_not_stop_the_node(on_site, tmp_path):
    async def scenario(site):
        (tmp_path / "data" / clock_jumps.FILE_NAME).write_text("[{")
        await WRONG_START(site)
        await site.delete_by_age()
        assert await site.survivors() == ALL

    on_site(scenario)


# A program opens the directory on each of these days, and reads, writes or runs `expire`.
EMBEDDED_ACCIDENTS = {
    "readers on a wrong date": ([(365, "read"), (366, "read")], ALL),
    "a writer on a wrong date": ([(365, "write"), (365, "write"), (365, "expire")], ALL),
    "a monthly writer": ([(31, "write"), (62, "write")], {"thread"}),
    "a monthly `expire`": ([(31, "expire"), (62, "expire")], {"history"}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EMBEDDED_ACCIDENTS)
def test_what_an_accident_deletes_in_an_embedded_directory(tmp_path, monkeypatch, name):
    programs, expected = EMBEDDED_ACCIDENTS[name]
    directory = tmp_path / "data"
    with Statehouse(directory) as client:
        replaced = fill(client)
    for day, action in programs:
        set_clock(monkeypatch, tmp_path / "clock", datetime.now(UTC) + timedelta(days=day))
        if action == "expire":
            assert statehousectl([*EXPIRE, "--url", str(directory)]) == 0
            continue
        with Statehouse(directory) as client:
            assert client.get("bot", "answer") == "second"
            if action == "write":
                client.put("other", "key", day)
    with Statehouse(directory) as client:
        assert survivors(client, replaced) == expected
