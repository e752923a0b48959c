"""The searches of one client share the load of an index, whatever happens to each of them."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from statehouse._client.algorithms.search.index import Index
from statehouse._client.calls.search import search_index
from statehouse._client.session.session import Session
from statehouse.errors import DeadlineExceededError
from statehouse_proto.v2 import state_pb2

from statehouse import AsyncStatehouse, Statehouse
from tests.helpers.searches import search_with_an_index
from tests.helpers.waiting import TIMEOUT_S, eventually

KEYS = [f"{number:02}" for number in range(45)]
PAGES = ["", "09", "19", "29", "39"]


@pytest.fixture(autouse=True)
def index(monkeypatch):
    search_with_an_index(monkeypatch)


@pytest.fixture
def writer(cluster, agent_id):
    with cluster.client() as client:
        with client.begin_transaction() as tx:
            for key in KEYS:
                tx.put(agent_id, key, f"note word{key}")
        yield client


@pytest.fixture
def url(writer):
    return writer._config.endpoints[0]


class Scans:
    """Records where each page starts, and awaits the hook of a page before its first read."""

    def __init__(self):
        self.pages, self.hooks, self.timeouts_s = [], {}, []


@pytest.fixture
def scans(monkeypatch):
    scans, collect = Scans(), Session.collect

    async def recording(session, request, **options):
        if isinstance(request, state_pb2.ScanRequest):
            if hook := scans.hooks.pop(request.page.after, None):
                await hook()
            scans.pages.append(request.page.after)
            scans.timeouts_s.append(options["timeout_s_max"])
        return await collect(session, request, **options)

    monkeypatch.setattr(search_index, "_PAGE_RECORDS", 10)
    monkeypatch.setattr(Session, "collect", recording)
    return scans


def found(hits):
    return sorted(hit.key for hit in hits)


def search_all(client, agent_id):
    return client.search(agent_id, "note", limit=100)


async def paused_search(client, agent_id, scans, page="19"):
    """Start a search, and return its task and the event that lets it read this page."""
    reached, resume = asyncio.Event(), asyncio.Event()

    async def pause():
        reached.set()
        await resume.wait()

    scans.hooks[page] = pause
    task = asyncio.create_task(search_all(client, agent_id))
    await reached.wait()
    return task, resume


@pytest.fixture
def waiters(monkeypatch):
    """The threads that have waited for another search's page."""
    threads, sleep = set(), Session.sleep

    def recording(session, wait_s):
        threads.add(threading.get_ident())
        return sleep(session, wait_s)

    monkeypatch.setattr(Session, "sleep", recording)
    return threads


@pytest.mark.parametrize("cache_bytes", [2**20, 0])
def test_threads_read_each_page_once(url, agent_id, scans, waiters, cache_bytes):
    async def wait_for_the_others():
        eventually(lambda: len(waiters - {threading.get_ident()}) == 7)

    scans.hooks["19"] = wait_for_the_others
    with Statehouse(url, search_cache_bytes=cache_bytes) as client, ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda _: found(search_all(client, agent_id)), range(8)))
    assert (results, scans.pages) == ([KEYS] * 8, PAGES)


def test_tasks_read_each_page_once(url, agent_id, scans):
    async def main():
        async with AsyncStatehouse(url) as client:
            return await asyncio.gather(*(search_all(client, agent_id) for _ in range(8)))

    assert list(map(found, asyncio.run(main()))) == [KEYS] * 8
    assert scans.pages == PAGES


def test_searches_that_are_each_cancelled_after_one_page_finish_the_load(url, agent_id, scans):
    async def main():
        async with AsyncStatehouse(url) as client:
            for page in PAGES[1:]:
                task, _ = await paused_search(client, agent_id, scans, page)
                task.cancel()
                await asyncio.wait([task])
                del task  # Only the cache may keep the pages.
                assert client._session.search_cache.size_bytes > 0
            return await search_all(client, agent_id)

    assert (found(asyncio.run(main())), scans.pages) == (KEYS, PAGES)


def test_a_waiting_search_takes_over_from_a_cancelled_one(url, agent_id, scans, waiters):
    async def main():
        async with AsyncStatehouse(url, timeout=3600) as client:
            first, _ = await paused_search(client, agent_id, scans)
            waiters.clear()
            second = asyncio.create_task(search_all(client, agent_id))
            await asyncio.to_thread(eventually, lambda: waiters)
            first.cancel()
            return await asyncio.wait_for(second, TIMEOUT_S)

    assert (found(asyncio.run(main())), scans.pages) == (KEYS, PAGES)


def test_a_stuck_search_takes_only_half_of_anothers_timeout(url, agent_id, scans):
    async def main():
        async with AsyncStatehouse(url, timeout=3) as client:
            stuck, resume = await paused_search(client, agent_id, scans)
            hits = await search_all(client, agent_id)
            resume.set()
            return hits, await stuck

    assert list(map(found, asyncio.run(main()))) == [KEYS] * 2
    assert scans.timeouts_s[:5] == [3, 3, 1.5, 3, 3]


@pytest.mark.parametrize("error", [DeadlineExceededError, KeyboardInterrupt, TimeoutError])
def test_a_failed_search_leaves_its_pages(url, agent_id, scans, waiters, error):
    async def fail():
        raise error

    scans.hooks["19"] = fail
    with Statehouse(url) as client:
        with pytest.raises(error):
            search_all(client, agent_id)
        waiters.clear()
        assert found(search_all(client, agent_id)) == KEYS
    assert (scans.pages, waiters) == (PAGES, set())


def fail_halfway(monkeypatch, fail):
    """Call a function once, after the index has one record's words but not yet its entry."""
    apply, pending = Index.apply, [fail]

    def apply_in_part(index, change):
        if change.record.key == "25" and pending:
            index._words.add("25", change.text)
            pending.pop()()
            index._words.remove("25")
        apply(index, change)

    monkeypatch.setattr(Index, "apply", apply_in_part)


def test_a_signal_does_not_leave_half_a_page(url, writer, agent_id, scans, monkeypatch):
    interrupted = threading.Event()

    def handler(*_):
        raise TimeoutError

    def interrupt():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        assert interrupted.wait(TIMEOUT_S)

    fail_halfway(monkeypatch, interrupt)
    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with Statehouse(url) as client:
            with pytest.raises(TimeoutError):
                search_all(client, agent_id)
            interrupted.set()
            hits = search_all(client, agent_id)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert scans.pages.count("") == 1
    assert [hit.score for hit in hits] == [hit.score for hit in search_all(writer, agent_id)]


def test_an_index_whose_change_failed_is_replaced(url, agent_id, scans, monkeypatch):
    def run_out_of_memory():
        raise MemoryError

    fail_halfway(monkeypatch, run_out_of_memory)
    with Statehouse(url) as client:
        with pytest.raises(MemoryError):
            search_all(client, agent_id)
        assert found(search_all(client, agent_id)) == KEYS
    assert scans.pages == PAGES[:3] + PAGES


@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_search_recovers_once_a_record_that_its_function_rejects_is_deleted(
    url, writer, agent_id, scans, is_loaded
):
    def text(record):
        return record.value.lower()

    with Statehouse(url) as client:
        if is_loaded:
            client.search(agent_id, "note", text=text)
        writer.put(agent_id, "25-bad", {"is": "no text"})
        with pytest.raises(AttributeError):
            client.search(agent_id, "note", text=text)
        writer.delete(agent_id, "25-bad")
        assert found(client.search(agent_id, "note", text=text, limit=100)) == KEYS


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_searches_share_and_continue_the_catch_up_after_a_bulk_write(
    url, writer, agent_id, scans, monkeypatch, is_interrupted
):
    batches = [[f"new/{batch:02}-{number}" for number in range(5)] for batch in range(40)]
    pages, collect = [], Session.collect

    async def recording(session, request, **options):
        if not isinstance(request, state_pb2.ReplayRequest):
            return await collect(session, request, **options)
        if is_interrupted and len(pages) % 3 == 2:
            pages.append(0)
            raise TimeoutError
        responses = await collect(session, request, **options)
        pages.append(sum(len(response.events) for response in responses))
        return responses

    async def search(client):
        for _ in range(10):
            with suppress(TimeoutError):
                return found(await client.search(agent_id, "note", prefix="new/", limit=1000))
        return None

    async def main():
        async with AsyncStatehouse(url) as client:
            assert await search(client) == []
            for keys in batches:
                writer.put(agent_id, "outside the prefix", "note")
                with writer.begin_transaction() as tx:
                    for key in keys:
                        tx.put(agent_id, key, "note")
            monkeypatch.setattr(Session, "collect", recording)
            return await asyncio.gather(*(search(client) for _ in range(searches)))

    searches = 1 if is_interrupted else 8
    assert asyncio.run(main()) == [[key for keys in batches for key in keys]] * searches
    assert max(pages) <= search_index._FIRST_EVENTS
    assert sum(pages) <= len(batches) + searches * search_index._FIRST_EVENTS
    assert scans.pages == [""]


def test_the_child_of_a_fork_does_not_wait_for_its_parents_search(url, agent_id, scans, waiters):
    async def search_as_the_child():
        client._session.after_fork()
        waiters.clear()
        assert found(search_all(client, agent_id)) == KEYS
        assert not waiters

    scans.hooks["19"] = search_as_the_child
    with Statehouse(url) as client:
        assert found(search_all(client, agent_id)) == KEYS


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("change", ["put", "delete", "erase"])
def test_a_search_sees_a_change_in_the_middle_of_the_load_that_it_joins(
    url, writer, agent_id, scans, change, is_cancelled
):
    changed = ["05", "35"]  # One was loaded before the change, and one after it.

    def write():
        for key in changed:
            if change == "put":
                writer.put(agent_id, key, "other")
            else:
                getattr(writer, change)(agent_id, key=key)
        writer.put(agent_id, "00-new", "note")

    async def main():
        async with AsyncStatehouse(url) as client:
            first, resume = await paused_search(client, agent_id, scans)
            await asyncio.to_thread(write)
            second = asyncio.create_task(search_all(client, agent_id))
            if is_cancelled:
                first.cancel()
            resume.set()
            await asyncio.wait([first])
            if change == "erase" and not is_cancelled:
                assert not set(found(first.result())) & set(changed)
            return await second, await search_all(client, agent_id)

    expected = sorted({*KEYS, "00-new"} - set(changed))
    assert list(map(found, asyncio.run(main()))) == [expected] * 2
    assert scans.pages.count("") == (2 if change == "erase" else 1)


def test_a_load_that_overlaps_the_clients_own_erasure_is_not_cached(url, agent_id, scans):
    async def erase():
        client.erase(agent_id, key="05")

    scans.hooks["19"] = erase
    with Statehouse(url) as client:
        assert found(client.search(agent_id, "word44")) == ["44"]
        assert client._session.search_cache.size_bytes == 0


def test_an_index_that_does_not_fit_is_reported_once_and_evicts_nothing(
    url, writer, agent_id, scans, caplog
):
    search_all(writer, agent_id)
    capacity = writer._session.search_cache.size_bytes - 1
    with Statehouse(url, search_cache_bytes=capacity) as client:
        client.search(agent_id, "note", prefix="00")
        size_bytes = client._session.search_cache.size_bytes
        for _ in range(3):
            assert found(search_all(client, agent_id)) == KEYS
        assert client._session.search_cache.size_bytes == size_bytes > 0
    with Statehouse(url, search_cache_bytes=0) as client:
        search_all(client, agent_id)
    (warning,) = [message for message in caplog.messages if "search index" in message]
    assert f"search_cache_bytes is {capacity}" in warning
    assert repr(agent_id) in warning
