"""`rerun` gives a function what a commit saw, or says that it cannot, and changes nothing."""

import asyncio
import random
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from statehouse._toolkit.batching import ConcurrentCalls
from statehouse.models import ABSENT, Attached, Grant

from statehouse import (
    AsyncStatehouse,
    ConflictError,
    Embedder,
    Get,
    InvalidRequestError,
    Scan,
    Statehouse,
)
from tests.compat import frozen
from tests.fixtures import clients, nodes
from tests.helpers.secure_cluster import SecureCluster
from tests.integration.history.reruns import WORDS, assert_refused, changes, commit, rerun


def count_words(text):
    return [
        sum(zlib.crc32(word.encode()) % 8 == n for word in text.split()) + 0.1 for n in range(8)
    ]


EMBEDDER = Embedder(lambda texts: list(map(count_words, texts)), model="bag", dims=8)


server = nodes.server
client = clients.of_server_in_new_namespace


def rows(records):
    return [(record.key, record.value, record.version) for record in records]


def decide_claim(client, tx, number, meanwhile=lambda: None, quote=None):
    """Read in the ways that the bits of `number` choose, and return all that was seen."""
    name, seen = f"claim/{number}", [tx.get("rules", "limit"), tx.get("flags", f"u{number % 3}")]
    if number & 1:
        tx.observe("fx", rate := client.get_state("fx", "rate"))
        seen.append(rate.value)
    meanwhile()
    if number & 2:
        seen.append(rows(tx.scan_prefix("holds", "", limit=2, reverse=True)))
        cover, tiers = tx.read(Get("rules", "cover"), Scan("rules", "tier/"))
        seen.append(rows([cover, *tiers]))
    if number & 4:
        for embedder in (None, EMBEDDER):
            hits = tx.search("memory", WORDS[number % 7], limit=3, embedder=embedder)
            seen.append([(hit.key, hit.value, round(hit.score, 6)) for hit in hits])
    if number & 8:
        seen.append([hit.key for hit in tx.search("notes", f"rare{number}")])
    if number & 16:
        seen.append(client.effect(name, "run", "quote", quote, arguments=number))
    meanwhile()
    if number % 5:  # The others are refusals, which write nothing.
        tx.put(name, "decision", repr(seen), ttl=3600 if number & 1 else None)
        tx.delete(name, "draft")
        tx.append("audit", "log/", name)
        tx.increment("stats", "decided")
        tx.create("stats", "first", name)
        tx.update_attributes(name, set={"status": "decided"})
        tx.put("memory", name, EMBEDDER.embed(WORDS[number % 8]))
    return seen


def change_inputs(client, number, chance):
    """Change what is not validated, so that the decision still commits."""
    with client.begin_transaction() as tx:
        tx.put("fx", "rate", chance.random())
        tx.put("notes", f"note/{number}", f"rare{number}")
        text = " ".join(chance.sample(WORDS, 3))
        tx.put("memory", f"episode/{chance.randrange(9)}", EMBEDDER.embed(text))


def check_concurrent_decisions(client, other):
    def work(number):
        chance = random.Random(number)
        with client.begin_transaction() as tx:
            tx.put("holds", f"{chance.randrange(5)}", number)
            tx.put("rules", chance.choice(["limit", "cover", "tier/a", "tier/b"]), number)
            tx.put("flags", f"u{chance.randrange(3)}", number)
            tx.delete("flags", f"u{chance.randrange(3)}")
        meanwhile = partial(change_inputs, other, number, chance)
        tx, seen = client.transact(
            lambda tx: (tx, decide_claim(client, tx, number, meanwhile, chance.random)),
            run_id=str(number),
            attempts=1000,
            timeout=600,
        )
        return tx.commit_ts, seen

    with ThreadPoolExecutor(3) as pool:
        log = dict(pool.map(work, range(32)))
    quotes = []
    runs = client.rerun(
        log,
        lambda tx, event: decide_claim(
            client, tx, int(event.metadata.run_id), quote=lambda: quotes.append(1)
        ),
    )
    assert [run.result for run in runs] == list(log.values())
    assert [run for run in runs if run.diffs or run.unrecorded] == []
    assert not quotes


def test_concurrent_decisions_get_what_they_logged_on_three_nodes(cluster, agent_id):
    with cluster.client(namespace=agent_id) as client, cluster.client(namespace=agent_id) as other:
        check_concurrent_decisions(client, other)


def test_concurrent_decisions_get_what_they_logged_on_a_directory(tmp_path):
    with Statehouse(tmp_path / "data") as client, Statehouse(tmp_path / "data") as other:
        check_concurrent_decisions(client, other)


def test_a_decision_that_an_earlier_release_stored(tmp_path, monkeypatch):
    """This is the transaction of `_provenance` in tests/compat/features.py."""
    data = frozen.Frozen("0.16.0", tmp_path / "frozen")
    data.set_clock(monkeypatch)

    def refund(tx):
        seen = (
            tx.get("scout", "goal")["find"],
            [row.value for row in tx.scan_prefix("scout", "log/")],
        )
        tx.put("orders", "1043", {"refunded": 80})
        return *seen, client.get_state("policy", "limit").version

    with Statehouse(data.path / "embedded") as client:
        (event,) = client.replay("orders", run_id="refund-1", with_reads=True)
        (limit,) = [read for read in event.reads if read.observed]
        run = rerun(client, event, refund)
        assert run.result == ("food", ["left camp", "paid once"], limit.version)
        assert client.get_state("policy", "limit").version > limit.version
        assert (run.diffs, run.unrecorded) == ((), ())


def test_a_replaced_value_changes_the_decisions_that_impact_finds(client):
    def decide(tx, amount):
        if amount <= tx.get("rules", "limit"):
            tx.put("bank", f"paid/{amount}", True)

    client.put("rules", "limit", 10)
    for amount in (5, 50, 500):
        commit(client, partial(decide, amount=amount), run_id=str(amount))
    reports = []
    runs = client.rerun(
        client.impact("rules", "limit").readers,
        lambda tx, event: decide(tx, int(event.metadata.run_id)),
        replace={("rules", "limit"): 100},
        progress=lambda *counts: reports.append(counts),
    )
    assert list(map(changes, runs)) == [set(), {("bank", "paid/50")}, set()]
    assert reports == [(1, 3), (2, 3), (3, 3)]


def test_replacements_apply_to_scans_and_warn_if_unread(client):
    def tiers(tx):
        return [(row.key, row.value) for row in tx.scan_prefix("rules", "", limit=2)]

    commit(client, lambda tx: [tx.put("rules", key, 1) for key in "abcd"])
    replace = {("rules", "a"): ABSENT, ("rules", "bb"): 2, ("rule", "a"): 3}
    with pytest.warns(UserWarning, match="replaced key rule/a"):
        run = rerun(client, commit(client, tiers), tiers, replace=replace)
    assert run.result == [("b", 1), ("bb", 2)]


def test_new_reads_get_the_state_before_the_commit_and_are_listed(client):
    client.put("flags", "ada", "then")
    decided = client.put("claim", "decision", "pay")
    client.put("flags", "ada", "now")
    run = rerun(client, decided, lambda tx: (tx.get("flags", "ada"), client.list_keys("flags")))
    assert run.result == ("then", ["ada"])
    assert run.unrecorded == ("flags/ada", "flags/*")


WRITES = {
    "value": lambda tx, new: tx.put("a", "value", new),
    "attachment": lambda tx, new: tx.put("a", "attachment", Attached(1, b"x" * (1 + new))),
    "ttl": lambda tx, new: tx.put("a", "ttl", 1, ttl=3600 + new),
    "count": lambda tx, new: tx.increment("a", "count", 1 + new),
    "dropped": lambda tx, new: new or tx.put("a", "dropped", 1),
    "other": lambda tx, new: tx.put("a", "other", new, namespace=f"{tx.namespace}-other"),
    ".statehouse/attributes": lambda tx, new: tx.set_attributes("a", {"status": str(new)}),
    ".statehouse/label/new": lambda tx, new: new and tx.label("a", "new"),
}


def test_every_kind_of_write_is_compared(client):
    def write(tx, changed=None):
        for key, change in WRITES.items():
            change(tx, key == changed)

    decided = commit(client, write)
    assert changes(rerun(client, decided, write)) == set()
    for key in WRITES:
        assert changes(rerun(client, decided, partial(write, changed=key))) == {("a", key)}


def test_an_increment_keeps_the_expiry_that_the_key_had(client):
    def count(tx, ttl=None):
        tx.increment("a", "requests", ttl=ttl)

    def restart(tx):
        tx.put("a", "requests", 0, ttl=60)
        count(tx)

    first, second = commit(client, partial(count, ttl=3600)), commit(client, count)
    third = commit(client, restart)
    client.put("a", "requests", 0)

    assert changes(rerun(client, second, count)) == set()
    assert changes(rerun(client, third, restart)) == set()
    assert changes(rerun(client, first, count)) == {("a", "requests")}
    assert changes(rerun(client, second, partial(count, ttl=60))) == {("a", "requests")}


@pytest.mark.parametrize(("before", "after"), [(3600, None), (3600, 3600), (None, None)])
def test_writing_the_same_value_counts_if_it_moves_the_expiry(client, before, after):
    def write(tx):
        tx.put("a", "hold", 1, ttl=after)

    client.put("a", "hold", 1, ttl=before)
    idle = commit(client, lambda tx: tx.get("a", "hold"))
    written = commit(client, write)

    expected = {("a", "hold")} if before else set()
    assert changes(rerun(client, written, lambda _: None)) == expected
    assert changes(rerun(client, idle, write)) == expected


def test_a_query_fails_the_run_and_is_named(client):
    decided = client.put("a", "key", 1)
    assert_refused(rerun(client, decided, lambda _: client.query("a", key="key")), "query")


@pytest.mark.parametrize("is_rerun_first", [True, False])
def test_a_rerun_and_a_live_task_share_no_read(server, client, is_rerun_first):
    client.put("a", "limit", "old")
    decided = commit(client, lambda tx: tx.get("a", "limit"))
    client.put("a", "limit", "new")

    async def main():
        calls, started, turns = ConcurrentCalls(), asyncio.Event(), [asyncio.Event() for _ in "12"]

        async def read_all(keys):
            return [await aio.get("a", key) for key in keys]

        async def read(turn):
            await turns[turn].wait()
            return await calls.read("get", "limit", read_all)

        async def again(*_):
            started.set()
            return await read(not is_rerun_first)

        async with AsyncStatehouse(server.url, namespace=client.namespace) as aio:
            both = asyncio.gather(read(is_rerun_first), aio.rerun([decided], again))
            await started.wait()
            for turn in turns:
                turn.set()
            live, (run,) = await both
        return live, run.result

    assert asyncio.run(main()) == ("new", "old")


def test_a_failed_function_or_condition_does_not_look_unchanged(client):
    client.put("a", "taken", 1)
    decided = client.put("a", "key", 1)
    with pytest.raises(ZeroDivisionError):
        changes(rerun(client, decided, lambda _: 1 / 0))
    with pytest.raises(ConflictError, match="a/taken"):
        changes(rerun(client, decided, lambda tx: tx.put("a", "taken", 2, if_absent=True)))
    assert_refused(rerun(client, decided + 10**6, len), "does not exist")


@pytest.fixture
def client_of_own_node(own_node):
    with own_node.client() as client:
        yield client


def test_nothing_is_written_even_if_the_function_hides_the_refusal(own_node, client_of_own_node):
    client = client_of_own_node

    def with_new_client(_):
        with Statehouse(own_node.url) as new:
            new.put("a", "key", 2)

    def in_thread(tx):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(tx.commit).result()

    def hiding(attempt, tx):
        with suppress(Exception):
            attempt(tx)

    payments, decided = [], client.put("a", "key", 1)
    for attempt in (
        with_new_client,
        in_thread,
        lambda _: client.put("a", "key", bytes(3_000_000)),
        lambda _: client.effect("a", "run", "pay", lambda: payments.append(1)),
        lambda _: client.lease("a", "lock").acquire(),
        lambda _: client.fork("a", "copy"),
        lambda _: client.erase("a", key="key"),
        lambda _: client.list_agents(),
        lambda _: list(client.replay("a")),
    ):
        assert_refused(rerun(client, decided, partial(hiding, attempt)), "the function")
    assert (client.head().commit_ts, payments) == (decided, [])
    assert client.put("a", "key", 2) == decided + 1


def test_asyncio_diverts_the_functions_tasks_and_no_others(server, client):
    client.put("a", "input", "then")
    decided = commit(client, lambda tx: tx.put("a", "output", tx.get("a", "input")))

    async def main():
        async with AsyncStatehouse(server.url, namespace=client.namespace) as aio:
            started = asyncio.Event()

            async def bystander():
                await started.wait()
                await aio.put("a", "input", "now")

            async def decide(tx, _):
                started.set()
                await other
                tx.put("a", "output", await tx.get("a", "input"))
                return await asyncio.create_task(aio.get("a", "input"))

            other = asyncio.create_task(bystander())
            return await aio.rerun([decided], decide)

    (run,) = asyncio.run(main())
    assert (run.result, run.diffs) == ("then", ())
    assert client.get("a", "input") == "now"


READS = {
    "get": lambda tx: tx.get("notes", "b"),
    "scan": lambda tx: rows(tx.scan_prefix("notes", "")),
    "keys": lambda tx: tx.list_keys("notes", limit=2),
    "search": lambda tx: [hit.key for hit in tx.search("notes", "hail")],
}


@pytest.mark.parametrize("through_fork", [False, True])
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_only_an_erasure_of_what_was_seen_fails_a_run(client, read, through_fork):
    owner = "parent" if through_fork else "notes"
    commit(client, lambda tx: [tx.put(owner, key, "hail") for key in "abc"])
    if through_fork:
        client.fork("parent", "notes")
    before = commit(client, read)
    client.erase("notes", key="b", timeout=0)
    with client.begin_transaction() as tx:
        seen = read(tx)
    client.put("notes", "later", "hail")
    client.erase("notes", key="later", timeout=0)

    assert_refused(rerun(client, before, read), "erased")
    assert rerun(client, tx.commit_ts, read).result == seen


def test_a_page_that_ends_before_an_erased_key_is_exact(client):
    def first(tx):
        return tx.list_keys("notes", limit=1)

    commit(client, lambda tx: [tx.put("notes", key, 1) for key in "ab"])
    decided = commit(client, first)
    client.erase("notes", key="b", timeout=0)
    assert rerun(client, decided, first).result == ["a"]


def test_a_longer_page_than_the_recorded_one_is_listed(client):
    commit(client, lambda tx: [tx.put("notes", key, 1) for key in "abc"])
    decided = commit(client, lambda tx: tx.list_keys("notes", limit=2))
    for limit, unrecorded in ((1, ()), (2, ()), (3, ("notes/*",))):
        run = rerun(client, decided, lambda tx, limit=limit: tx.list_keys("notes", limit=limit))
        assert (len(run.result), run.unrecorded) == (limit, unrecorded)


def test_a_search_past_an_erased_record_is_approximate(client):
    def search(tx, word="hail"):
        return [hit.key for hit in tx.search("memory", word)]

    commit(client, lambda tx: [tx.put("memory", word, word) for word in ("hail", "fraud")])
    decided = commit(client, search)
    assert rerun(client, decided, search).approximate == ()
    client.erase("memory", key="fraud", timeout=0)

    run = rerun(client, decided, search)
    assert (run.result, run.approximate) == (["hail"], ("memory/*",))
    run = rerun(client, decided, partial(search, word="fraud"))
    assert (run.result, run.approximate) == ([], ("memory/*",))


def test_an_erasure_that_reorders_hits_leaves_the_other_decisions_unchanged(client):
    def search(tx, title):
        return [hit.key for hit in tx.search("precedents", title, limit=3)]

    chance, log = random.Random(1), {}
    texts = [" ".join(chance.sample(WORDS, chance.randint(1, 4))) for _ in range(50)]
    commit(client, lambda tx: [tx.put("precedents", str(n), texts[n]) for n in range(30)])
    for title in texts[30:]:
        with client.begin_transaction(run_id=title) as tx:
            hits = search(tx, title)
        log[tx.commit_ts] = title, hits
    client.erase("precedents", key="7", timeout=0)

    runs = client.rerun(log, lambda tx, event: search(tx, event.metadata.run_id))
    reordered = 0
    for run, (title, hits) in zip(runs, log.values(), strict=True):
        assert run.is_lost == ("7" in hits)
        if not run.is_lost:
            assert (run.result, run.approximate) == (hits, ("precedents/*",))
            reordered += hits != [hit.key for hit in client.search("precedents", title, limit=3)]
    assert reordered


def test_a_search_with_conditions_is_repeated_in_the_past(client):
    def search(tx):
        return [hit.key for hit in tx.search("memory", "hail", where={"amount": {"$gt": 50}})]

    def put(key, amount):
        client.put("memory", key, {"text": "hail", "amount": amount})

    put("roof", 900)
    put("car", 20)
    decided = commit(client, search)
    put("roof", 20)
    put("car", 900)
    run = rerun(client, decided, search)
    assert (run.result, run.unrecorded) == (["roof"], ())


def test_searches_follow_a_memory_through_deletes_and_a_removal(client):
    def search(tx):
        return [(hit.key, round(hit.score, 6)) for hit in tx.search("memory", "hail")]

    log = {}
    for change in (
        lambda: None,
        lambda: None,
        lambda: None,
        lambda: client.put("memory", "a", "hail"),
        lambda: client.put("memory", "b", "hail on the roof"),
        lambda: client.delete("memory", "a"),
        lambda: client.remove_agent("memory"),
        lambda: client.put("memory", "c", "hail"),
    ):
        change()
        with client.begin_transaction() as tx:
            seen = search(tx)
        log[tx.commit_ts] = seen
    assert [run.result for run in client.rerun(log, lambda tx, _: search(tx))] == list(log.values())


def test_a_name_that_later_became_a_fork_was_empty(client):
    client.put("parent", "b", "hail")
    decided = commit(client, lambda tx: [read(tx) for read in READS.values()])
    client.fork("parent", "notes")
    run = rerun(client, decided, lambda tx: [read(tx) for read in READS.values()])
    assert run.result == [None, [], [], []]


def test_an_erased_write_and_two_observed_versions_fail_a_run(client):
    erased = client.put("a", "decision", 1)
    client.erase("a", key="decision", timeout=0)
    assert_refused(rerun(client, erased, len), "a/decision was erased")

    with client.begin_transaction() as tx:
        for rate in (1, 2):
            client.put("fx", "rate", rate)
            tx.observe("fx", client.get_state("fx", "rate"))
    assert_refused(rerun(client, tx.commit_ts, lambda _: client.get("fx", "rate")), "several")


def test_bad_arguments_are_rejected(client):
    for commits, replace in ((7, None), (["7"], None), ([1], {"limit": 1}), ([1], [1])):
        with pytest.raises(InvalidRequestError):
            client.rerun(commits, len, replace=replace)
    for name, value in (("live", "model"), ("live", [1]), ("concurrency", 0), ("concurrency", "2")):
        with pytest.raises(InvalidRequestError, match=name):
            client.rerun([1], len, **{name: value})


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_clients_read_of_a_hit_is_unrecorded_if_the_key_changed_after_the_search(
    client, is_changed
):
    def decide(tx, meanwhile=lambda: None):
        tx.search("notes", "tea")
        meanwhile()
        tx.put("order", "drink", client.get("notes", "taste"))

    client.put("notes", "taste", "green tea")
    change = "taste" if is_changed else "other"
    made = commit(client, lambda tx: decide(tx, lambda: client.put("notes", change, "black tea")))
    assert rerun(client, made, decide).unrecorded == (("notes/taste",) if is_changed else ())


def test_a_user_reruns_what_is_readable_and_sees_no_other_refusal(tmp_path):
    def read(*agents):
        return lambda tx: [tx.get(agent, "limit") for agent in agents]

    def read_and_write(source, target):
        return lambda tx: (read(source)(tx), tx.put("open", "x", 1), tx.put(target, "y", "secret"))

    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        cluster.create_user("auditor", Grant.on("default/open", "read"))
        admin.put("open", "limit", 1)
        refusal, hidden = commit(admin, read("open")), commit(admin, read("open", "closed"))
        partly = [
            commit(admin, read_and_write(*a)) for a in (("closed", "open"), ("open", "closed"))
        ]
        searched = commit(admin, lambda tx: (read("open")(tx), tx.search("closed", "fraud")))
        cluster.create_user("reader", Grant.on("default/*", "read"))
        with cluster.client("reader") as reader:
            assert reader.impact("open", "limit").readers[-1].commit_ts == searched
        with cluster.client("auditor") as auditor:
            assert rerun(auditor, searched, read("open")).event is None
            readers = [event.commit_ts for event in auditor.impact("open", "limit").readers]
            assert readers == [refusal, partly[1]]
            runs = auditor.rerun(range(1, partly[1] + 1), lambda tx, _: read("open")(tx))
            assert_refused(rerun(auditor, refusal, read("closed")), "closed")

    assert (runs[refusal - 1].result, runs[refusal - 1].diffs) == ([1], ())
    # The commits before the limit changed users and roles.
    for run in (*runs[: refusal - 2], runs[hidden - 1]):
        assert run.event is None
        assert_refused(run, "hidden")
    for commit_ts in partly:
        assert_refused(runs[commit_ts - 1], "may not read")
        assert "closed" not in repr(runs[commit_ts - 1].event.to_dict())
