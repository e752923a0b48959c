"""A run is exact or says so: with effects, caches, tenants and erasures, alone or overlapping."""

import asyncio
import random
import signal
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest
from statehouse.errors import EffectFailedError, EffectUnknownError
from statehouse.integrations.chat import AsyncChat, Chat
from statehouse.models import ABSENT, Attached, Grant

from statehouse import AsyncStatehouse, conversations
from tests.fixtures import clients, nodes
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S
from tests.integration.history.reruns import WORDS, assert_refused, changes, commit, rerun

server = nodes.server
client = clients.of_server_in_new_namespace


def tenants_of(client, *names):
    return [client.with_options(namespace=f"{client.namespace}-{name}") for name in names]


# -- Effects


def moderate(client, tx, prompt, model, **options):
    try:
        verdict = client.effect("listing", "run", "model", model, arguments=prompt, **options)
    except Exception:
        verdict = "review"
    tx.put("listing", "verdict", verdict)
    return verdict


def test_only_a_live_effect_runs_and_only_for_a_new_request(client):
    keys = []

    def model(context):
        keys.append(context.idempotency_key)
        return f"answer {len(keys)}"

    def decide(tx, prompt):
        return [moderate(client, tx, prompt, model) for _ in range(2)]

    decided = commit(client, partial(decide, prompt="old"))
    same = rerun(client, decided, partial(decide, prompt="old"), live=["model"])
    assert (same.result, same.is_exact, len(keys)) == (["answer 1"] * 2, True, 1)
    for live in ([], ["other"]):
        assert_refused(rerun(client, decided, partial(decide, prompt="new"), live=live), "live=")

    new = rerun(client, decided, partial(decide, prompt="new"), live=["model"])
    assert (new.result, changes(new)) == (["answer 2"] * 2, {("listing", "verdict")})
    assert (new.live, new.is_exact) == (("listing/effects/run/model",), False)
    assert (len(set(keys)), client.head().commit_ts) == (2, decided)


def test_a_new_payment_fails_the_run_without_inviting_a_real_one(client):
    payments = []
    decided = client.put("claim", "verdict", "referred")
    pay = lambda _: client.effect("claim", "run", "pay", payments.append, arguments=900)  # noqa: E731
    assert_refused(rerun(client, decided, pay, live=["model"]), "would really be made")
    assert not payments


def test_an_effect_without_arguments_is_listed_or_runs(client):
    decided = commit(client, lambda tx: moderate(client, tx, None, lambda: "old"))
    again = partial(moderate, client, prompt=None, model=lambda: "new")

    run = rerun(client, decided, again)
    assert (run.result, run.unrecorded) == ("old", ("listing/effects/run/model",))
    assert "unsure" in repr(run)
    assert rerun(client, decided, again, live=["model"]).result == "new"


def test_a_fallback_does_not_hide_that_a_live_effect_raised(client):
    def declined(tx):
        with pytest.raises(EffectFailedError):
            client.effect("listing", "run", "model", lambda: 1 / 0, failures=(ZeroDivisionError,))

    decided = commit(client, lambda tx: moderate(client, tx, "old", lambda: "review"))
    again = partial(moderate, client, prompt="new", model=lambda: 1 / 0)
    assert_refused(rerun(client, decided, again, live=["model"]), "raised ZeroDivisionError")
    assert rerun(client, decided, declined, live=["model"]).error is None
    again = partial(moderate, client, prompt="new", model=lambda: [object()])
    assert_refused(rerun(client, decided, again, live=["model"]), "no record can hold")


def test_a_run_that_has_failed_calls_no_model(client):
    def decide(tx):
        with suppress(Exception):
            client.put("a", "key", 2)
        moderate(client, tx, "new", lambda: calls.append(1))

    calls = []
    assert_refused(rerun(client, client.put("a", "key", 1), decide, live=["model"]), "to write")
    assert not calls


class SlowModelError(Exception):
    def __init__(self, *, seconds):
        super().__init__(f"no answer in {seconds} s")


@pytest.mark.parametrize("error", [TimeoutError("no answer"), SlowModelError(seconds=5)])
def test_a_decision_after_a_timeout_takes_the_same_handler(client, error):
    def model():
        raise error

    def decide(tx, caught=type(error)):  # noqa: B008
        try:
            client.effect("listing", "run", "model", model, arguments="x", on_unknown="retry")
        except caught as raised:
            tx.put("listing", "verdict", f"review after {type(raised).__name__}: {raised}")

    decided = commit(client, decide)
    for again in (decide, decide, partial(decide, caught=EffectUnknownError)):
        run = rerun(client, decided, again, live=["model"])
        assert (run.diffs, run.approximate, run.live) == ((), ("listing/effects/run/model",), ())


def test_a_decision_whose_caller_set_the_timeout(server, client):
    async def main():
        async def model():
            limit.reschedule(0)
            await asyncio.Event().wait()

        async def decide(tx, _=None):
            nonlocal limit
            try:
                async with asyncio.timeout(None) as limit:
                    await aio.effect("listing", "run", "model", model, arguments="x")
            except TimeoutError:
                tx.put("listing", "verdict", "review")

        limit = None
        async with AsyncStatehouse(server.url, namespace=client.namespace) as aio:
            async with aio.begin_transaction() as tx:
                await decide(tx)
            return await aio.rerun([tx.commit_ts], decide)

    (run,) = asyncio.run(main())
    assert (run.diffs, len(run.approximate)) == ((), 1)


# -- Caches, replacements and the time


@pytest.mark.parametrize("in_chat", [False, True])
def test_an_observed_record_must_be_the_one_that_the_run_would_get(client, in_chat):
    def decide(block, read):
        block.observe("policy", limit := read())
        block.put("listing", "limit", limit.value)
        if in_chat:
            block.append({"role": "assistant", "content": "Done"})

    def again(read, **options):
        runner = chat if in_chat else client
        return runner.rerun([decided], lambda block, _: decide(block, read), **options)[0]

    def write(limit):
        client.put("policy", "limit", limit)
        return fresh()

    chat, fresh = Chat("c", client), partial(client.get_state, "policy", "limit")
    older, seen = write(50), write(100)
    with chat.step() if in_chat else client.begin_transaction() as block:
        decide(block, fresh)
    decided, newer = client.head().commit_ts, write(70)
    replace = {("policy", "limit"): 10}

    assert again(lambda: seen).is_exact
    assert changes(again(fresh, replace=replace)) == {("listing", "limit")}
    assert_refused(again(lambda: older), "cache")
    assert_refused(again(lambda: newer), "cache")
    assert_refused(again(lambda: seen, replace=replace), "replaced value")


@pytest.mark.parametrize("is_recorded", [True, False], ids=["today", "0.17.0"])
def test_a_replaced_value_that_stays_in_a_cache_does_not_pass_as_exact(client, is_recorded):
    def decide(tx):
        listing = tx.get("listing", "price")
        if not cache:
            cache.append(client.get_state("policy", "limit"))
        tx.observe("policy", cache[0], namespace=client.namespace)
        tx.put("listing", "is_live", listing <= cache[0].value)

    cache, (acme,) = [], tenants_of(client, "acme")
    client.put("policy", "limit", 100)
    acme.put("listing", "price", 50)
    with acme.begin_transaction() as tx:
        tx._is_applications = is_recorded
        decide(tx)
    assert rerun(client, tx.commit_ts, decide).is_exact

    cache.clear()
    assert rerun(client, tx.commit_ts, decide, replace={("policy", "limit"): 10}).diffs
    assert rerun(client, tx.commit_ts, decide).unrecorded == ("policy/limit",)


def test_replacing_a_value_by_itself_changes_nothing(client):
    def decide(tx):
        tx.observe("fx", rate := client.get_state("fx", "rate"))
        records = rate, tx.get_state("rules", "limit"), *tx.scan_prefix("tiers", "")
        seen = [[r.value, r.version, r.commit_ts, r.committed_at, r.attachment] for r in records]
        tx.put("claim", "seen", repr([*seen, tx.get_state("rules", "gone").version]))

    keys = ("fx", "rate"), ("rules", "limit"), ("tiers", "a")
    for value in (1, Attached(100, b"vector")):
        commit(client, lambda tx, value=value: [tx.put(*key, value) for key in keys])
    client.put("rules", "gone", 1)
    client.delete("rules", "gone")
    replace = dict.fromkeys(keys, 100) | {("rules", "gone"): ABSENT}
    run = rerun(client, commit(client, decide), decide, replace=replace)
    assert (run.diffs, run.is_exact) == ((), True)


def test_an_erased_value_can_be_replaced(client):
    client.put("rules", "limit", 1)
    decided = commit(client, lambda tx: tx.get("rules", "limit"))
    client.erase("rules", key="limit", timeout=0)
    read = lambda tx: tx.get_state("rules", "limit")  # noqa: E731
    assert rerun(client, decided, read).is_lost
    record = rerun(client, decided, read, replace={("rules", "limit"): 2}).result
    assert (record.value, record.version) == (2, 1)


def test_a_transaction_and_a_step_get_their_time_again(client):
    def decide(block, _=None):
        block.put("claim", "decided_at", block.now())
        return block.now()

    def reply(step, _=None):
        step.append({"role": "assistant", "content": str(decide(step))})

    started, chat = datetime.now(UTC), Chat("c", client)
    with client.begin_transaction() as tx:
        assert started <= decide(tx) <= datetime.now(UTC)
    with chat.step() as step:
        reply(step)
    runs = [*client.rerun([tx.commit_ts], decide), *chat.rerun([step.result.commit_ts], reply)]
    assert [(run.diffs, run.is_exact) for run in runs] == [((), True)] * 2

    run = rerun(client, client.put("a", "key", 1), decide)
    assert (run.result, run.unrecorded) == (run.event.committed_at, ("now()",))


# -- Tenants


@pytest.mark.parametrize("is_recorded", [True, False], ids=["today", "0.17.0"])
def test_one_call_reruns_each_tenant_on_its_own_data(client, is_recorded):
    def decide(tx, _=None):
        limit = tx.get("policy", "limit", namespace=client.namespace)
        if (price := tx.get("listing", "price")) <= limit:
            tx.put("listing", "verdict", "live")
        return tx.namespace, price

    tenants = tenants_of(client, "acme", "birch")
    client.put("policy", "limit", 100)
    for tenant, price in zip(tenants, (500, 5), strict=True):
        tenant.put("listing", "price", price)
        with tenant.begin_transaction() as tx:
            tx._is_applications = is_recorded
            decide(tx)
    readers = client.impact("policy", "limit").readers
    for caller in (client, *tenants):
        runs = caller.rerun(readers, decide, replace={(client.namespace, "policy", "limit"): 900})
        assert [run.result for run in runs] == [
            (tenants[0].namespace, 500),
            (tenants[1].namespace, 5),
        ]
        assert [(len(run.diffs), run.is_exact) for run in runs] == [(1, True), (0, True)]


def test_a_decision_that_read_only_the_shared_policy_does_not_show_its_tenant(client):
    def decide(tx):
        if tx.get("policy", "is_open", namespace=client.namespace):
            tx.put("listing", "verdict", "live")

    (acme,) = tenants_of(client, "acme")
    decided, opened = commit(acme, decide), {(client.namespace, "policy", "is_open"): True}
    for caller in (client, acme):
        assert rerun(caller, decided, decide).is_exact
        run = rerun(caller, decided, decide, replace=opened)
        assert [diff.namespace for diff in run.diffs] == [caller.namespace]
        assert "does not show its own namespace" in run.approximate[0]


def test_a_shared_key_does_not_tell_one_tenant_the_name_of_another(tmp_path):
    def decide(tx):
        tx.get("policy", "limit", namespace="shared")
        tx.increment("totals", "decisions", namespace="shared")
        tx.put("listing", "verdict", "live")

    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as service:
        cluster.create_user("birch", Grant.on("shared/*", "read"))
        service.with_options(namespace="shared").put("policy", "limit", 1)
        acme = service.with_options(namespace="acme")
        commits = [
            commit(acme, decide),
            commit(acme, lambda tx: tx.get("policy", "limit", namespace="shared")),
        ]
        with cluster.client("birch") as birch:
            shared = birch.with_options(namespace="shared")
            events = [*shared.impact("policy", "limit").readers, *shared.replay(with_reads=True)]
        assert set(commits) <= {event.commit_ts for event in events}
        assert "acme" not in repr([(event.to_dict(), event.metadata) for event in events])
        assert rerun(service, commits[0], lambda tx: (decide(tx), tx.namespace)).result[1] == "acme"


def test_the_effect_of_another_tenant_is_not_replayed(client):
    acme, birch = tenants_of(client, "acme", "birch")
    commit(acme, lambda tx: moderate(acme, tx, "same", lambda: "live"))
    decided = commit(birch, lambda tx: moderate(birch, tx, "same", lambda: "blocked"))

    assert_refused(rerun(acme, decided, lambda tx: moderate(acme, tx, "same", len)), "with_options")
    run = rerun(acme, decided, lambda tx: moderate(birch, tx, "same", len))
    assert (run.result, run.is_exact) == ("blocked", True)


def test_impact_gives_all_readers_unless_it_is_limited(client):
    client.put("policy", "limit", 1)
    readers = [commit(client, lambda tx: tx.get("policy", "limit")) for _ in range(101)]
    for impact in (client.impact, partial(conversations.impact, client)):
        whole, page = impact("policy", "limit"), impact("policy", "limit", limit=100)
        assert ([reader.commit_ts for reader in whole.readers], whole.next) == (readers, None)
        assert (len(page.readers), page.next) == (100, readers[99])


# -- Overlapping runs


def steps_of(client, count):
    chat, message = Chat("c", client), {"role": "user", "content": "Hi"}
    return [chat.append(message).commit_ts for _ in range(count)][::-1]


@pytest.mark.parametrize("in_chat", [False, True])
def test_threads_overlap_up_to_the_limit_and_results_keep_their_order(client, in_chat):
    def model():
        threads.add(threading.get_ident())
        barrier.wait()
        return "new"

    def decide(block, event):
        return moderate(client, block, "new", model), event.commit_ts

    commits, barrier, threads, reports = (
        steps_of(client, 8),
        threading.Barrier(4, None, TIMEOUT_S),
        set(),
        [],
    )
    runs = (Chat("c", client) if in_chat else client).rerun(
        commits, decide, live=["model"], concurrency=4, progress=lambda *n: reports.append(n)
    )
    assert [run.result for run in runs] == [("new", commit_ts) for commit_ts in commits]
    assert (len(threads), reports) == (4, [(done, 8) for done in range(1, 9)])


@pytest.mark.parametrize("in_chat", [False, True])
def test_tasks_overlap_up_to_the_limit_and_a_cancellation_ends_them(server, client, in_chat):
    async def main():
        async def model():
            calls.append(1)
            await barrier.wait()

        async def decide(_, event):
            await aio.effect("listing", "run", "model", model)
            return event.commit_ts

        calls, barrier = [], asyncio.Barrier(4)
        async with AsyncStatehouse(server.url, namespace=client.namespace) as aio:
            runner = AsyncChat("c", aio) if in_chat else aio
            start = partial(runner.rerun, commits, decide, live=["model"])
            assert [run.result for run in await start(concurrency=4)] == commits

            calls.clear()
            backtest = asyncio.create_task(start(concurrency=3))
            while barrier.n_waiting < 3:
                await aio.head()
            backtest.cancel()
            await asyncio.wait([backtest])
            assert (backtest.cancelled(), len(calls), barrier.n_waiting) == (True, 3, 0)

    commits = steps_of(client, 8)
    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_ctrl_c_stops_the_calls_of_the_model(client, request):
    def decide(tx, _):
        started.append(1)
        if barrier.wait() == 0:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        with suppress(Exception):
            while time.monotonic() < deadline_s:  # Until the backtest ends.
                client.get("a", "key")
        moderate(client, tx, "new", lambda: calls.append(1))

    started, calls, barrier = [], [], threading.Barrier(2, None, TIMEOUT_S)
    deadline_s = time.monotonic() + TIMEOUT_S
    # A shell's background job ignores the signal.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(partial(signal.signal, signal.SIGINT, handler))
    with pytest.raises(KeyboardInterrupt):
        client.rerun(steps_of(client, 6), decide, live=["model"], concurrency=2)
    assert (len(started), calls) == (2, [])


# -- All of it, at random


class Market:
    """Makes decisions that return all that they saw, while a writer changes their inputs."""

    def __init__(self, client, chance):
        self.shared, self.chance = client, chance
        self.tenants = tenants_of(client, "acme", "birch")
        self.cache = {}
        self.prompt = "old"
        self.is_writing = True

    def write(self):
        if not self.is_writing:
            return
        chance = self.chance
        tenant = chance.choice(self.tenants).namespace
        with self.shared.begin_transaction() as tx:
            if chance.random() < 0.2:
                tx.put("policy", "rate", chance.random())
            text = " ".join(chance.sample(WORDS, 3))
            tx.put("precedents", str(chance.randrange(12)), text, namespace=tenant)

    def model(self):
        if self.is_writing and self.chance.random() < 0.2:
            raise TimeoutError
        return self.chance.random()

    def decide(self, tx, name):
        ways, own = random.Random(name), self.shared.with_options(namespace=tx.namespace)
        seen = [tx.get("policy", "limit", namespace=self.shared.namespace), tx.now()]
        seen.append(tx.get(f"seller/{ways.randrange(4)}", "profile"))
        self.write()
        if ways.random() < 0.6:
            if ways.random() < 0.5 or "rate" not in self.cache:
                self.cache["rate"] = self.shared.get_state("policy", "rate")
            rate = self.cache["rate"]
            with suppress(Exception):
                tx.observe("policy", rate, namespace=self.shared.namespace)
            seen.append(rate.value)
        if ways.random() < 0.4:
            seen.append([hit.value for hit in tx.search("precedents", ways.choice(WORDS), limit=2)])
        if ways.random() < 0.5:
            request = [self.prompt, repr(seen)]
            arguments = request if ways.random() < 0.8 else None
            try:
                seen += [request, own.effect(name, "run", "model", self.model, arguments=arguments)]
            except Exception:
                seen.append("review")
        self.write()
        if ways.random() < 0.8:
            tx.put(name, "decision", repr(seen))
        return seen


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))]
)
def test_a_run_without_an_error_or_a_mark_read_what_the_original_read(client, seed):
    chance, log = random.Random(seed), {}
    market = Market(client, chance)
    for number in range(40):
        tenant, name = chance.choice(market.tenants), f"listing/{seed}-{number}"
        with tenant.begin_transaction() as tx:
            tx.put("policy", "limit", number, namespace=client.namespace)
            tx.put(f"seller/{chance.randrange(4)}", "profile", chance.random())
        with tenant.begin_transaction(run_id=name) as tx:
            seen = market.decide(tx, name)
        log[tx.commit_ts] = seen
    market.tenants[0].erase("seller/0", everything=True, timeout=0)
    market.tenants[0].erase("precedents", key=str(chance.randrange(12)), timeout=0)
    market.is_writing, head = False, client.head()

    for market.prompt, live, concurrency in (
        ("old", [], 1),
        ("old", ["model"], 4),
        ("new", [], 4),
        ("new", ["model"], 1),
    ):
        runs = client.rerun(
            log,
            lambda tx, event: market.decide(tx, event.metadata.run_id),
            live=live,
            concurrency=concurrency,
        )
        exact = [run for run in runs if run.is_exact]
        assert [(run.result, run.diffs) for run in exact] == [(log[r.commit_ts], ()) for r in exact]
        assert len(log) / 8 <= len(exact) < len(log)
    assert client.head() == head
