"""A forked child raises a clear error where gRPC would crash or hang."""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from weakref import WeakSet, ref

import pytest
from statehouse._client.transport import forked_process, signal_safety
from statehouse._client.transport.blocking_exchange import Exchange
from statehouse_platform import process

from tests.helpers.waiting import TIMEOUT_S

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")

# Each scenario runs in a new interpreter, because other tests leave gRPC running in this one.
SCENARIO = """
import asyncio, os, sys
from statehouse import AsyncStatehouse, Statehouse
from statehouse.errors import ForkedProcessError

url = sys.argv[1]

def put(client):
    with client.begin_transaction() as tx:
        tx.write("a", "k", 1)
    return tx.commit_ts

async def list_keys():
    async with AsyncStatehouse(url) as client:
        return await client.list_keys("a")

{before}
child = os.fork()
if child == 0:
    try:
        print({in_child}, flush=True)
    except ForkedProcessError as error:
        print(type(error).__name__, error, flush=True)
    os._exit(0)
os.waitpid(child, 0)
{after}
"""


def run(url, before, in_child, after=""):
    """Return the output of the child, then of the parent."""
    code = SCENARIO.format(before=before, in_child=in_child, after=after)
    command = [sys.executable, "-W", "ignore", "-c", code, url]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    return result.stdout.splitlines()


@pytest.mark.parametrize("use", ["put(client)", "put(Statehouse(url))", "asyncio.run(list_keys())"])
def test_no_client_works_in_a_child_forked_with_an_open_client(external_url, use):
    child, parent = run(
        external_url, "client = Statehouse(url); put(client)", use, "print(put(client))"
    )
    assert child.startswith("ForkedProcessError")
    assert "close clients before the fork" in child
    assert parent == "2"


def test_iteration_started_before_the_fork_continues_only_in_the_parent(external_url):
    before = "client = Statehouse(url); put(client); put(client); events = client.replay('a')"
    child, parent = run(
        external_url, before + "; next(events)", "next(events)", "print(next(events).commit_ts)"
    )
    assert child.startswith("ForkedProcessError")
    assert parent == "2"


def test_closing_an_inherited_client_is_harmless(external_url):
    before = "client = Statehouse(url); put(client)"
    assert run(external_url, before, "client.close()", "print(put(client))") == ["None", "2"]


@pytest.mark.parametrize(
    "before",
    [
        "with Statehouse(url) as client: put(client); client.list_keys('a')",
        "with Statehouse(url) as client: put(client)\nasyncio.run(list_keys())",
        "unused = Statehouse(url)",
        "Statehouse(url).list_keys('a')",
    ],
)
def test_new_client_works_if_none_was_open(external_url, before):
    assert run(external_url, before, "put(Statehouse(url)) > 0") == ["True"]


def test_fork_does_not_wait_for_a_thread_of_the_application(external_url):
    """If it did, that thread could open a client meanwhile. Here it would wait for an hour."""
    before = """
import threading
from statehouse._client.transport import forked_process
forked_process._SHUTDOWN_S_MAX = 3600
with Statehouse(url) as client:
    client.list_keys('a')
    threading.Thread(target=lambda: threading.Event().wait(), daemon=True).start()
"""
    assert run(external_url, before, "put(Statehouse(url)) > 0") == ["True"]


def test_a_thread_of_the_client_does_not_count_as_the_applications():
    flag = signal_safety.Flag()
    helper = threading.Thread(target=flag.wait, args=(60,))
    helper.start()
    native_ids = forked_process._application_threads()
    flag.set()
    helper.join()
    assert threading.get_native_id() in native_ids
    assert helper.native_id not in native_ids


def test_a_client_not_used_before_the_fork_works_on_both_sides(external_url):
    assert run(external_url, "client = Statehouse(url)", "put(client)", "print(put(client))") == [
        "1",
        "2",
    ]


def test_client_imports_on_platforms_without_fork():
    script = "import os; del os.fork, os.register_at_fork; import statehouse; "
    script += "statehouse.Statehouse()"
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("closes", [True, False])
@pytest.mark.parametrize("name", ["event_engine", "python", None])
def test_fork_waits_for_grpc_threads_to_exit(tmp_path, monkeypatch, closes, name):
    """gRPC stops in the background, and holds locks meanwhile.

    A thread that has just started has its creator's name, or is missing from the listing (None).
    """
    threads, status = tmp_path / "task", tmp_path / "status"
    status.write_text("Name:\tpython\nThreads:\t2\n")
    monkeypatch.setattr(process, "_STATUS", status)
    of_another_library, of_grpc = threads / "9000001", threads / "9000002"
    of_another_library.mkdir(parents=True)
    monkeypatch.setattr(process, "_THREADS", threads)
    monkeypatch.setattr(forked_process, "_SHUTDOWN_S_MAX", 120)
    monkeypatch.setattr(forked_process, "_users", WeakSet())
    monkeypatch.setattr(forked_process, "_earlier_threads", set())
    monkeypatch.setattr(forked_process, "_last_closed_s", float("-inf"))
    exchange = Exchange.__new__(Exchange)
    forked_process.opened(exchange)
    if name is not None:
        of_grpc.mkdir()
        (of_grpc / "comm").write_text(name)
    if closes:
        forked_process.closed(exchange)
    else:
        del exchange
    with ThreadPoolExecutor() as pool:
        future = pool.submit(forked_process._before_fork)
        with pytest.raises(TimeoutError):
            future.result(0.05)
        (tmp_path / "later").write_text("Name:\tpython\nThreads:\t1\n")
        (tmp_path / "later").replace(status)
        future.result(TIMEOUT_S)


def test_a_helper_thread_that_has_answered_does_not_keep_the_client_open(monkeypatch):
    unfinished = []

    def run_and_linger(function):
        unfinished.append(function)
        function()
        return True

    class Client:
        def ask(self):
            return "answer"

    monkeypatch.setattr(signal_safety, "try_in_helper", run_and_linger)
    client = Client()
    reference = ref(client)
    answer = signal_safety.call(client.ask)
    del client
    assert answer == "answer"
    assert reference() is None
