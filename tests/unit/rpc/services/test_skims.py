"""Skims, from the client to a real node, against plain scans."""

from itertools import groupby

import pytest
from statehouse._client.session.session import Session
from statehouse._toolkit.reading import ALL_VALUES, NO_VALUES, Skim, read_skimmed
from statehouse.errors import HistoryRewrittenError, TrimmedError
from statehouse_server.core.keys import Table
from statehouse_server.rpc.services import exchange, skims
from statehouse_server.storage import page_pool, pages

from statehouse import AsyncStatehouse, Get, Scan
from tests.helpers.served_node import CallError, run, serving
from tests.unit.rpc.services.selection_support import AGENTS, KEYS, RandomStore, erase, on_a_node

# A reply that ends early may send more, so only its size must end it, not a slow machine.
pytestmark = pytest.mark.usefixtures("counted_clock")


def with_a_client(scenario):
    @on_a_node
    async def test(served):
        async with AsyncStatehouse(served.address, namespace="ns") as client:
            await scenario(served, client)

    return test


async def skim(client, scan, values_after=ALL_VALUES, **options):
    (rows,) = await read_skimmed(client, [(Skim(scan, **options), values_after)])
    return rows


def keys_of(rows):
    return [row.key for row in rows]


def record_replies(monkeypatch):
    """Return a list that gets the number of messages of each reply."""
    counts, collect = [], Session.collect

    async def recording(self, request):
        counts.append(len(responses := await collect(self, request)))
        return responses

    monkeypatch.setattr(Session, "collect", recording)
    return counts


async def compare(trial, client):
    random, points = trial.random, sorted(trial.agents_at)
    at = random.choice([None, None, None, *points[-3:], random.choice(points)]) or None
    agent_id, prefix = random.choice(AGENTS), random.choice(["", "", "x", "x/", "x/y/"])
    cursors = ["", *(key + tail for key in KEYS if key.startswith(prefix) for tail in ("", "!"))]
    after, kind = random.choice(["", random.choice(cursors)]), random.randrange(3)
    limit = None if kind == 2 else random.choice([None, 0, 1, 3, 7])
    scan = Scan(agent_id, prefix, limit, reverse=kind == 0, after=after, at=at)
    until = random.choice(["", random.choice(cursors)]) if kind else ""
    options = {"containing": [b"dog-ran"]} if kind == 2 else {"members": ["n"]}
    try:
        await client.read(Scan(agent_id, prefix, at=at))
    except TrimmedError:
        return
    (expected,) = await client.read(scan)
    expected = [row for row in expected if not until or row.key < until]
    rows = await skim(client, scan, until=until, **options)
    if kind == 2:
        for _, run_of_keys in groupby(expected, lambda row: row.key.rpartition("/")[0]):
            group = list(run_of_keys)
            if any("dog-ran" in str(row.value) for row in group):
                assert set(keys_of(group)) <= set(keys_of(rows))
        expected = [row for row in expected if row.key in keys_of(rows)]
    assert [(row.key, row.commit_ts) for row in rows] == [(r.key, r.commit_ts) for r in expected]
    for row, whole in zip(rows, expected, strict=True):
        is_cut = kind != 2 and isinstance(whole.value, dict) and "n" in whole.value
        assert row.value == ({"n": whole.value["n"]} if is_cut else whole.value)


@pytest.mark.parametrize(
    ("seed", "pool_bytes", "reply_bytes"), [(1, 10**8, 10**6), (2, 40_000, 1), (3, 0, 200)]
)
def test_skims_agree_with_scans(tmp_path, monkeypatch, seed, pool_bytes, reply_bytes):
    monkeypatch.setattr(pages, "_PAGE_ROWS", 4)
    monkeypatch.setattr(pages, "_SHORT_PAGE_ROWS", 1)
    monkeypatch.setattr(pages, "_REREAD_KEYS_MAX", 1)
    monkeypatch.setattr(page_pool, "_MARKS_MAX", 3)
    monkeypatch.setattr(skims, "_REPLY_BYTES", reply_bytes)
    clock = [1_700_000_000_000_000]

    async def scenario():
        async with (
            serving(tmp_path, now_us=lambda: clock[-1]) as served,
            AsyncStatehouse(served.address, namespace="ns") as client,
        ):
            served.files.store.set_page_pool_size(pool_bytes)
            trial, pool = RandomStore(served, seed, clock), served.files.store.page_pool
            for _ in range(40):
                clock.append(clock[-1] + 1)
                await trial.change()
                trial.advance_paused_reads()
                for _ in range(5):
                    await compare(trial, client)
                assert pool.size_bytes <= pool_bytes
            for view, _ in trial.paused:
                view.close()
            assert bool(pool.counts.hits) == bool(pool_bytes)

    run(scenario)


@with_a_client
async def test_a_group_is_sent_whole_or_not_at_all_across_pages(served, client):
    keys = [f"w/{group:03}/{number}" for group in range(200) for number in range(3)]
    wanted = {"w/007/1", "w/085/2", "w/170/0"}  # The last two groups are cut by a page's end.
    await served.commit(*(("a", key, b"hit" if key in wanted else b"miss") for key in keys))
    rows = await skim(client, Scan("a", "w/"), containing=[b"hit"])
    assert keys_of(rows) == [f"w/{group:03}/{n}" for group in (7, 85, 170) for n in range(3)]


@with_a_client
async def test_a_value_of_another_shape_and_a_large_one_are_sent_whole(served, client):
    texts = ['{"a":{"b":1,"c":2},"d":3}', '{"a":[1],"d":3}', '{"\\u0061":{"b":1}}', "7", b"", b"{}"]
    await served.commit(*(("a", f"{n}/", text) for n, text in enumerate(texts)))
    large = {"a": {"b": "x" * 2_000_000}, "d": 3}
    await client.put("a", "1/large", large)
    rows = await skim(client, Scan("a", ""), members=["a/b"])
    others = [{"a": {"b": 1}}, 7, b"", b"{}"]
    assert [row.value for row in rows] == [{"a": {"b": 1}}, {"a": [1], "d": 3}, large, *others]
    assert "1/large" in keys_of(await skim(client, Scan("a", ""), containing=[b"xx"]))
    assert [row.data for row in await skim(client, Scan("a", ""), NO_VALUES)] == [None] * 7


@with_a_client
async def test_appended_keys_need_no_new_page(served, client):
    await served.commit(*(("a", f"k{n:03}", "1") for n in range(600)))
    counts = served.files.store.page_pool.counts
    assert len(await skim(client, Scan("a", "k", 1000, reverse=True, after="k599"))) == 599
    misses = counts.misses
    for number in range(600, 700):
        await served.commit(("a", f"k{number}", "1"))
        rows = await skim(client, Scan("a", "k", 1000, reverse=True, after=f"k{number}"))
        assert (len(rows), counts.misses) == (number, misses)


def test_a_long_result_takes_several_replies_and_reads_each_page_once(tmp_path, monkeypatch):
    async def scenario():
        async with (
            serving(tmp_path) as served,
            AsyncStatehouse(served.address, namespace="ns") as client,
        ):
            served.files.store.set_page_pool_size(0)
            keys = [f"k{n:04}" for n in range(1024)]
            for start in range(0, len(keys), 256):
                await served.commit(*(("a", key, b"x" * 2000) for key in keys[start : start + 256]))
            replies = record_replies(monkeypatch)
            queries = [Get("a", keys[0]), Skim(Scan("a", "k", 1000)), Get("a", keys[1])]
            first, rows, last = await read_skimmed(client, [(each, 0) for each in queries])
            assert (first.key, keys_of(rows), last.key) == (keys[0], keys[:1000], keys[1])
            assert len(replies) > 2
            assert set(replies) == {1}
            assert served.files.store.page_pool.counts.misses == 4

    run(scenario)


def test_a_node_that_ignores_skims_gives_the_same_keys(tmp_path, monkeypatch):
    def without_skims(request):
        del request.skims[:]
        return False

    async def scenario():
        async with (
            serving(tmp_path) as served,
            AsyncStatehouse(served.address, namespace="ns") as client,
        ):
            first = await served.commit(("a", "1", '{"n":1,"m":2}'))
            await served.commit(("a", "2", '{"n":1,"m":2}'), ("a", "3", "3"))
            rows = await skim(client, Scan("a", ""), first.commit_ts, members=["n"], until="3")
            assert [(row.key, row.value) for row in rows] == [("1", None), ("2", {"n": 1, "m": 2})]

    monkeypatch.setattr(exchange, "uses_pages", without_skims)
    run(scenario)


@with_a_client
async def test_an_erased_value_is_no_longer_sent(served, client):
    await served.commit(("a", "ada", '{"n":"secret"}'), ("a", "bob", '{"n":"kept"}'))
    scan = Scan("a", "", reverse=True)
    assert keys_of(await skim(client, scan, members=["n"])) == ["bob", "ada"]
    await erase(served, "a", key="ada")
    assert not served.files.store.page_pool.size_bytes
    assert keys_of(await skim(client, scan, members=["n"])) == ["bob"]


@with_a_client
async def test_a_value_that_was_altered_to_be_left_out_raises(served, client):
    await served.commit(("a", "w/1/0", b"files"))
    database = served.files.store._database
    key, row = database.first(Table.RECORDS, b"ns")
    database.write([(Table.RECORDS, key, row.replace(b"files", b"other"))], [])
    with pytest.raises(HistoryRewrittenError):
        await skim(client, Scan("a", "w/"), containing=[b"files"])


@on_a_node
async def test_an_invalid_skim_is_rejected(served):
    scan = {"namespace": "ns", "agent_id": "a", "prefix": "k"}
    for query, some, message in [
        (scan, [{"query": 1}], "another of the read's queries"),
        (scan, [{}, {}], "another of the read's queries"),
        ({"namespace": "ns", "agent_id": "a", "key": "k"}, [{}], "with a prefix"),
        (scan | {"as_then": True}, [{}], "without as_then"),
        (scan, [{"members": ["a/b/c"]}], "64 members"),
        (scan, [{"members": ["a"] * 65}], "64 members"),
        (scan, [{"containing": [b"x" * 257]}], "16 texts"),
        (scan | {"page": {"reverse": True}}, [{"until": "k1"}], "in reverse"),
        (scan | {"page": {"limit": 1}}, [{"containing": [b"x"]}], "no limit"),
        (scan, [{"until": "other"}], "prefix"),
    ]:
        with pytest.raises(CallError, match=message):
            await served.call("state", "ReadMany", queries=[query], skims=some)
