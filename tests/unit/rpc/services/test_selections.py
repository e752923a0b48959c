"""Selections, through the gRPC API of a real node, against plain scans and Python."""

import json
import tracemalloc
from random import Random
from unittest.mock import patch

import msgspec
import pytest
from statehouse._client.algorithms.search.words import WordIndex
from statehouse._shared.selection import conditions, store_items, words
from statehouse_proto.v2.state_pb2 import ScanResponse
from statehouse_server.core.keys import Table
from statehouse_server.core.pages import Scope
from statehouse_server.rpc.services.selections import filters, page_words
from statehouse_server.storage import page_pool, pages, scope_rows
from statehouse_server.storage.integrity import verified_reads

from tests.helpers.served_node import (
    SERVICES,
    CallError,
    fork,
    methods,
    rule,
    run,
    serving,
)
from tests.unit.rpc.services.selection_support import (
    AGENTS,
    TEXTS,
    RandomStore,
    cosine,
    erase,
    on_a_node,
    packed,
    trim,
)

CONDITIONS = [
    ["n", "$eq", 1],
    ["n", "$gt", 0],
    ["n", "$lte", "ab"],
    ["n", "$exists", False],
    ["n", "$nin", [0, "a"]],
    ["n", "$contains", [1]],
    ["n.x", "$eq", 1],
    ["value", "$ne", 7],
]


async def select(served, agent_id="a", prefix="", at=None, **selection):
    selection = {"compares_by_kind": True, **selection}
    request = {"namespace": "ns", "agent_id": agent_id, "prefix": prefix, "selection": selection}
    result = ScanResponse()
    for message in await served.call("state", "Scan", **request, at=point(at)):
        result.MergeFrom(message)
    assert result.HasField("selected")
    return result


def point(commit_ts):
    return None if commit_ts is None else {"commit_ts": commit_ts}


def keys_of(response):
    return [record.key for record in response.records]


def value_of(record):
    return json.loads(record.value.json) if record.value.json else record.value.raw


class Trial(RandomStore):
    """Compares selections with what plain scans find."""

    async def compare(self):
        random, points = self.random, sorted(self.agents_at)
        self.at = random.choice([points[-1], points[-1], *points[-4:], random.choice(points)])
        self.is_across = random.random() < 0.5
        self.agent_id = random.choice(["", "s/", "s/a"] if self.is_across else AGENTS)
        self.prefix = random.choice(["", "", "x", "x/", "x/y/", "z/:1"])
        check = random.choice([self.orders] * 3 + [self.paths, self.keywords, self.nearest])
        self.is_whole_key = bool(self.prefix) and check != self.paths and random.random() < 0.3
        self.only_items = check != self.paths and random.random() < 0.5
        self.conditions = random.sample(CONDITIONS, random.choice([0, 1, 1, 2]))
        try:
            rows = await self._scanned()
        except CallError as error:
            assert error.reason == "REASON_TRIMMED"  # noqa: PT017
            with pytest.raises(CallError, match="no longer kept"):
                await self._select(count=True)
        else:
            await check(rows)

    async def _scanned(self):
        agents, rows = [self.agent_id], []
        if self.is_across:
            agents = sorted(a for a in self.agents_at[self.at] if a.startswith(self.agent_id))
        for agent_id in agents:
            names = {"namespace": "ns", "agent_id": agent_id, "at": point(self.at)}
            if self.is_whole_key:
                found = [(await self.served.call("state", "Get", **names, key=self.prefix)).record]
            else:
                messages = await self.served.call("state", "Scan", **names, prefix=self.prefix)
                found = [record for message in messages for record in message.records]
            for record in found:
                record.agent_id = agent_id * self.is_across
                if record.exists and (store_items.is_item(record.key) or not self.only_items):
                    rows.append(record)
        return rows

    def _matches(self, rows):
        is_match = conditions.compile_conditions(self.conditions)
        return [row for row in rows if is_match(conditions.as_fields(value_of(row)))]

    async def _select(self, **selection):
        selection |= {"is_agent_prefix": self.is_across, "is_whole_key": self.is_whole_key}
        selection |= {"only_items": self.only_items, "conditions": map(json.dumps, self.conditions)}
        return await select(self.served, self.agent_id, self.prefix, self.at, **selection)

    async def orders(self, rows):
        random, rows = self.random, self._matches(rows)
        assert (await self._select(count=True)).selected.count == len(rows)
        order, descending = random.choice(["name", "newest", "field"]), random.random() < 0.5
        selection = {"limit": random.choice([1, 3, 40])}
        if order == "newest":
            selection["newest"] = True
            rows.sort(
                key=lambda row: 0 if b"2001" in row.value.attachment else -row.committed_at_us
            )
        elif order == "field":
            selection["by_field"] = {"field": "n", "descending": descending}
            rows = sorted_by_n(rows, descending)
        offset = random.choice([0, 0, 2])
        page = await self._select(**selection, offset=offset)
        found = list(page.records)
        while page.selected.HasField("next"):
            page = await self._select(**selection, after=page.selected.next)
            assert page.records
            found += page.records
        assert found == rows[offset:]

    async def paths(self, rows):
        self.conditions, found, after = [], [], None
        ends = [row.key.find(":", len(self.prefix)) + 1 or None for row in rows]
        paths = [(r.agent_id or self.agent_id, r.key[:e]) for r, e in zip(rows, ends, strict=True)]
        while True:
            selected = (await self._select(delimiter=":", limit=3, after=after)).selected
            found += [(group.agent_id, path) for group in selected.paths for path in group.paths]
            if not selected.HasField("next"):
                break
            after = selected.next
        assert found == list(dict.fromkeys(paths))

    async def keywords(self, rows):
        query, scores = " ".join(self.random.sample([*TEXTS, "og", "पसंद"], 2)), {}
        for agent_id in {row.agent_id for row in rows}:
            index = WordIndex()
            for row in [row for row in rows if row.agent_id == agent_id]:
                text = words.record_text(row.key, value_of(row))
                if self.only_items:
                    text = store_items.item_text(row.key, conditions.as_fields(value_of(row)))
                index.add(row.key, text)
            scores |= {(agent_id, key): score for key, score in index.scores(query).items()}
        result = await self._select(keywords=query, limit=500)
        if result.selected.needs_index:
            assert self.served.files.store.page_pool.capacity_bytes < 10**6
            return
        names = [(row.agent_id, row.key) for row in self._matches(rows)]
        expected = {name: scores[name] for name in names if name in scores}
        found = [(record.agent_id, record.key) for record in result.records]
        found_scores = dict(zip(found, result.selected.ranking.scores, strict=True))
        assert found_scores == pytest.approx(expected, rel=1e-12)
        assert found == sorted(found, key=lambda name: (-found_scores[name], name))

    async def nearest(self, rows):
        def score(row):
            data = msgspec.msgpack.decode(row.value.attachment)["embedding"][2]
            return cosine(memoryview(data).cast("h"), (3, 1))

        ranking = {"vector": packed((3, 1)), "models": ["m"], "limit": 5}
        result, matches = await self._select(nearest=ranking, limit=5), self._matches(rows)
        assert all(record in matches for record in result.records)
        best = sorted(map(score, matches), reverse=True)[:5]
        assert [*map(score, result.records)] == pytest.approx(best)


def sorted_by_n(rows, descending):
    def field(row):
        return conditions.as_fields(value_of(row)).get("n")

    def key(row):
        value = field(row)
        value = json.dumps(value, separators=",:") if isinstance(value, list | dict) else value
        return isinstance(value, str), not isinstance(value, bool), value

    present = sorted([row for row in rows if field(row) is not None], key=key, reverse=descending)
    return present + [row for row in rows if field(row) is None]


@pytest.mark.parametrize(("seed", "pool_bytes"), [(1, 10**8), (2, 40_000), (3, 0)])
def test_selections_agree_with_scans(tmp_path, monkeypatch, seed, pool_bytes):
    monkeypatch.setattr(pages, "_PAGE_ROWS", 5)
    monkeypatch.setattr(pages, "_PAGE_PATHS", 3)
    monkeypatch.setattr(scope_rows, "_SMALL_SCOPE_KEYS", 3)
    monkeypatch.setattr(pages, "_REREAD_KEYS_MAX", 1)
    monkeypatch.setattr(verified_reads, "_OTHER_OPERATIONS_MAX", 1)
    monkeypatch.setattr(page_pool, "_MARKS_MAX", 3)
    monkeypatch.setattr(page_pool, "_LOGGED_WRITES_MAX", 30)
    clock = [1_700_000_000_000_000]

    async def scenario():
        async with serving(tmp_path, now_us=lambda: clock[-1]) as served:
            served.files.store.set_page_pool_size(pool_bytes)
            trial, pool = Trial(served, seed, clock), served.files.store.page_pool
            for _ in range(40):
                clock.append(clock[-1] + 1)
                await trial.change()
                trial.advance_paused_reads()
                trial.disturb_the_pool()
                for _ in range(3):
                    await trial.compare()
                assert pool.size_bytes <= pool_bytes
            for view, _ in trial.paused:
                view.close()
            assert served.files.store.head.trimmed
            assert bool(pool.counts.hits) == bool(pool_bytes)
            assert pool.counts.evictions or pool_bytes != 40_000

    run(scenario)


@on_a_node
async def test_a_search_for_the_newest_pools_only_a_small_scope(served):
    await served.commit(*(("a", f"few/{n:02}", "1") for n in range(32)))
    await served.commit(*(("a", f"many/{n:02}", "1") for n in range(33)))
    counts = served.files.store.page_pool.counts
    for prefix, hits_and_misses in (("many/", (0, 0)), ("few/", (1, 1))):
        for _ in range(2):
            newest = await select(served, prefix=prefix, newest=True, limit=1)
            assert keys_of(newest) == [f"{prefix}00"]
        assert (counts.hits, counts.misses) == hits_and_misses


@on_a_node
async def test_a_count_fills_no_pages_that_the_pool_has_no_room_for(served):
    served.files.store.set_page_pool_size(200_000)
    await served.commit(*(("a", f"k{n:04}", "1") for n in range(1000)), ("a", "other", "1"))
    at = (await served.commit(("a", "k0999", None))).commit_ts
    await served.commit(("a", "k0998", None))
    assert (await select(served, prefix="k", at=at, count=True)).selected.count == 999
    assert served.files.store.page_pool.counts.misses == 3


@on_a_node
async def test_a_write_costs_the_next_selection_one_row(served):
    await served.commit(*(("a", f"k{n:03}", json.dumps({"n": n})) for n in range(600)))
    wanted, counts = ['["n","$eq",7]'], served.files.store.page_pool.counts
    assert keys_of(await select(served, conditions=wanted, limit=9)) == ["k007"]
    misses = counts.misses
    first = await served.commit(("a", "k007", None), ("a", "k300x", '{"n":7}'))
    assert keys_of(await select(served, conditions=wanted, limit=9)) == ["k300x"]
    before = await select(served, at=first.commit_ts - 1, conditions=wanted, limit=9)
    assert (keys_of(before), counts.misses) == (["k007"], misses)


@on_a_node
async def test_a_write_costs_the_next_keyword_search_one_text(served):
    async def search(query):
        with patch.object(page_words, "_text_of", wraps=page_words._text_of) as text_of:
            return keys_of(await select(served, keywords=query, limit=999)), text_of.call_count

    await served.commit(*(("a", f"k{n:03}", '"tea"') for n in range(600)))
    assert (await search("tea"))[1] == 600
    for n in range(0, 600, 30):
        writes = (f"k{n:03}", '"cake"'), (f"k{n + 1:03}", None), (f"k{n:03}x", '"cakes"')
        await served.commit(*(("a", *each) for each in writes))
        await select(served, count=True)  # Another search refreshes the page first.
        keys, texts_read = await search("cake")
        assert (len(keys), texts_read) == (n // 15 + 2, 2)
    assert len((await search("tea"))[0]) == 560


def test_a_pooled_page_does_not_serve_a_version_that_was_trimmed_since(tmp_path):
    clock = [1_700_000_000_000_000]

    async def scenario():
        async with serving(tmp_path, now_us=lambda: clock[-1]) as served:
            await served.commit(rule(versions=1))
            first = await served.commit(("a", "k", "1"))
            assert (await select(served, count=True)).selected.count == 1
            await served.commit(("a", "k", "2"))
            await trim(served, clock)
            with pytest.raises(CallError, match="no longer kept"):
                await select(served, at=first.commit_ts, count=True)

    run(scenario)


@on_a_node
async def test_no_erased_value_stays_in_the_pool(served):
    def pooled():
        entries = served.files.store.page_pool._by_last_use
        return b" ".join(row.value for entry in entries for row in entry.page.rows)

    first = await served.commit(("a", "ada/1", '"secret"'), ("a", "bob/1", '"kept"'))
    await served.commit(fork("f", "a", first.commit_ts))
    await served.commit(("a", "ada/1", '"later secret"'))
    for at in (None, first.commit_ts):
        for prefix in ("ada/", "bob/"):
            await select(served, "f", prefix, at, count=True)
            await select(served, "a", prefix, at, keywords="secret", limit=1)
        await select(served, "", "", at, is_agent_prefix=True, count=True)
    assert b"secret" in pooled()

    with served.files.store.view() as earlier:
        spans = earlier.page_reader(earlier.commit_ts).parts(Scope("ns", "", "a", True))
        for _ in range(3):
            next(spans)  # It has begun to read a page.
        await erase(served, "a", prefix="ada/")
        list(spans)
    assert b"secret" not in pooled()
    assert b"kept" in pooled()


@pytest.mark.parametrize("is_agent_prefix", [False, True])
@pytest.mark.parametrize(
    "alter", [lambda row: row.replace(b"open", b"paid"), lambda row: b"\0" + row[1:]]
)
def test_a_value_that_was_altered_to_fail_a_filter_raises(tmp_path, alter, is_agent_prefix):
    async def scenario():
        async with serving(tmp_path) as served:
            await served.commit(("a", "k", '{"status":"open"}'), ("b", "k", '{"status":"open"}'))
            database = served.files.store._database
            key, row = database.first(Table.RECORDS, b"ns")
            database.write([(Table.RECORDS, key, alter(row))], [])
            wanted = {"conditions": ['["status","$eq","open"]'], "count": True}
            for _ in range(2):
                with pytest.raises(CallError, match="was altered"):
                    await select(served, is_agent_prefix=is_agent_prefix, **wanted)
            assert (await select(served, "b", **wanted)).selected.count == 1

    run(scenario)


@on_a_node
async def test_a_snapshot_replaces_the_pool(served):
    store = served.files.store
    await served.commit(("a", "k", "1"))
    await select(served, count=True)
    earlier = store.page_pool
    assert earlier.size_bytes
    store.checkpoint(copy := served.files.directory.path.parent / "copy")
    store.install(copy)
    assert (earlier.size_bytes, store.page_pool.size_bytes) == (0, 0)
    assert (await select(served, count=True)).selected.count == 1
    assert store.page_pool.size_bytes


@on_a_node
async def test_the_pool_counts_its_memory(served):
    random, store = Random(1), served.files.store
    texts = [" ".join(f"w{random.randrange(999)}" for _ in range(30)) for _ in range(500)]
    values = [json.dumps({"text": text, "tags": text.split()[:3], "n": 1.5}) for text in texts]
    await served.commit(*(("a", f":{n}", value) for n, value in enumerate(values)))
    selections = [
        {"newest": True, "only_items": True, "conditions": ['["tags","$contains",["w1"]]']},
        {"by_field": {"field": "text", "descending": True}},
        {"by_field": {"field": "n"}, "then_by": [{"field": "n"}], "conditions": ['["n","$gt",1]']},
        {"keywords": "w1"},
    ]
    for selection in selections:
        await select(served, limit=2000, **selection)  # This imports and verifies.
    store.page_pool = store.page_pool.successor(store.head.commit_ts)
    tracemalloc.start()
    try:
        for selection in selections:
            await select(served, limit=2000, **selection)
        with_pages, counted = tracemalloc.get_traced_memory()[0], store.page_pool.size_bytes
        store.page_pool.successor(0)
        held = with_pages - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.9 * held < counted < 2.5 * held


@on_a_node
async def test_what_the_node_cannot_test_is_returned_and_stops_the_offset(served):
    costly = json.dumps({"n": [0] * 100_000})
    await served.commit(*(("a", key, '{"n":[1]}') for key in "abde"), ("a", "c", costly))
    wanted = ['["n","$contains",[1,1]]']
    assert len(costly) * 2 * filters._CONTAINED_WEIGHT > filters._WORK_PER_STEP

    page = await select(served, conditions=wanted, offset=3, limit=1)
    assert [(each.key, each.is_untested) for each in page.records] == [("c", True), ("d", False)]
    assert (page.selected.skipped, page.selected.next.key) == (2, "d")
    counted = await select(served, conditions=wanted, count=True)
    assert (counted.selected.count, keys_of(counted)) == (4, ["c"])
    ordered = await select(served, by_field={"field": "n"}, offset=1, limit=1)
    assert (keys_of(ordered), ordered.selected.skipped) == (["c", "a", "b"], 0)
    assert (await select(served, keywords="n", limit=1)).selected.needs_index
    assert keys_of(await select(served, prefix="a", keywords="n", limit=1)) == ["a"]
    assert (await select(served, prefix="a", keywords=":", limit=1)).selected.needs_index


@pytest.mark.usefixtures("counted_clock")
@on_a_node
async def test_a_short_selection_takes_one_reply_and_a_long_one_a_stream(served):
    await served.commit(*(("a", f"k{n}", json.dumps("x" * 4000)) for n in range(100)))
    await served.commit(*(("b", f"k{n}", json.dumps("x" * 4000)) for n in range(300)))
    scans = [{"namespace": "ns", "agent_id": a, "selection": {"limit": 999}} for a in "ab"]
    calls = [{"id": number, "scan": scan} for number, scan in enumerate(scans, 1)]
    exchange = methods(SERVICES["state"])["Exchange"]
    stream = served.channel.stream_stream(exchange.path)(
        [exchange.request(calls=calls).SerializeToString()]
    )
    messages = [exchange.response.FromString(message) async for message in stream]
    replies = {reply.id: reply for message in messages for reply in message.replies}
    assert (len(replies[1].scan.records), replies[2].needs_stream) == (100, True)


@on_a_node
async def test_an_invalid_selection_is_rejected(served):
    for selection in (
        {"offset": 2**17, "limit": 1},
        {"is_whole_key": True},
        {"conditions": ["secret"]},
        {"keywords": "é" * 40_000},
        {"keywords": "a", "offset": 1},
        {"nearest": {"limit": 1}},
        {"delimiter": ""},
        {"delimiter": ":", "conditions": ['["a","$eq",1]']},
        {"conditions": ['["a","$byValue",["$gt",[],["secret"]]]']},
        {"conditions": ['["a","$byValue",["$in",[["secret"]],[]]]']},
        {"by_field": {"field": "x" * 2000}},
        {"by_field": {"field": "x"}, "after": {"value": "secret"}},
        {"by_field": {"field": "x"}, "then_by": [{"field": "y"}] * 8},
        {"by_field": {"field": "x"}, "then_by": [{"field": "y"}], "after": {"value": '["secret"]'}},
        {"newest": True, "after": {"value": '"secret"'}},
    ):
        with pytest.raises(CallError) as failure:
            await select(served, **selection)
        assert failure.value.reason == "REASON_INVALID_ARGUMENT"
        assert "secret" not in failure.value.text
