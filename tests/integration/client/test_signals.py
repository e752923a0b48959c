"""The synchronous client survives a signal handler that raises, as Ctrl-C or a time limit does.

Each scenario runs in a process of its own, since a leaked lock would block the tests for good.
"""

import subprocess
import sys

import pytest

from statehouse import Statehouse
from tests.helpers import interrupted_client

pytestmark = pytest.mark.network


def output_of(*arguments):
    command = [sys.executable, "-P", *arguments]
    result = subprocess.run(command, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    return result.stdout


@pytest.mark.parametrize(
    "scenario",
    [
        "replay",
        "lease",
        *(
            pytest.param(name, marks=pytest.mark.slow)
            for name in ("watch", "status", "put", "connect", "close")
        ),
    ],
)
def test_a_call_can_be_interrupted_anywhere(cluster, agent_id, scenario):
    interruptions = output_of(interrupted_client.__file__, cluster.endpoints, agent_id, scenario)
    assert int(interruptions) > 5


INTERRUPTED_WATCH = """
import atexit, signal, sys, threading
from statehouse import Statehouse

client, agent_id = Statehouse(sys.argv[1], timeout=60), sys.argv[2]
client.put(agent_id, "k", 1)
watch = client.watch(agent_id, after=0)
next(watch)
helpers = [thread for thread in threading.enumerate() if thread.name == "statehouse-call"]
assert helpers

signal.signal(signal.SIGALRM, signal.default_int_handler)
try:
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    next(watch)
except KeyboardInterrupt:
    for helper in helpers:
        helper.join(30)
    print("open" if any(helper.is_alive() for helper in helpers) else "closed")

never_closed = client.watch(agent_id, after=0)
next(never_closed)

@atexit.register
def finish():
    print(len(client.cluster.status().members) > 0)
    if sys.argv[3] == "close":
        client.close()
"""


@pytest.mark.parametrize("at_exit", ["close", "leave open"])
def test_an_interrupted_watch_is_closed_and_the_program_can_exit(cluster, agent_id, at_exit):
    output = output_of("-c", INTERRUPTED_WATCH, cluster.endpoints, agent_id, at_exit)
    assert output.split() == ["closed", "True"]


TIME_LIMIT = """
import gc, signal, sys, warnings
from statehouse import Statehouse

def on_alarm(number, frame):
    global is_overdue
    is_overdue = True
    raise TimeoutError("the task took too long")

gc.disable()  # Python drops an exception that a handler raises inside a finalizer.
# Python may run the handler after creating a call's coroutine, before any code can close that.
warnings.filterwarnings("ignore", "coroutine .* was never awaited")
signal.signal(signal.SIGALRM, on_alarm)
with Statehouse(sys.argv[1], timeout=60) as client:
    for attempt in range(10):
        client.put(sys.argv[2], "attempt", attempt)
        is_overdue = False
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.02)
            while not is_overdue:
                assert client.get(sys.argv[2], "attempt") == attempt
        except TimeoutError as error:
            print(error)
"""


@pytest.mark.parametrize("mode", ["network", "embedded"])
def test_a_handlers_timeout_error_reaches_the_caller(cluster, agent_id, tmp_path, mode):
    url = cluster.endpoints if mode == "network" else str(tmp_path / "data")
    assert output_of("-c", TIME_LIMIT, url, agent_id) == "the task took too long\n" * 10


def test_calls_work_when_no_helper_can_be_started(cluster, agent_id, monkeypatch):
    """Python 3.12 starts no thread for an `atexit` function."""
    monkeypatch.setattr(
        "statehouse._client.transport.signal_safety.try_in_helper", lambda *_: False
    )
    with Statehouse(cluster.endpoints) as client:
        commit_ts = client.put(agent_id, "k", 1)
        assert [event.commit_ts for event in client.replay(agent_id)] == [commit_ts]
