"""SDK fixtures: a fake cluster with fault injection, and clients for it."""

import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import pytest
from statehouse._client.blocking.client import Statehouse
from statehouse._client.session.endpoints import Endpoints
from statehouse._client.session.retry import RetryState

from statehouse import AsyncStatehouse
from tests.fakes.fake_cluster import FakeCluster
from tests.helpers.blocking_adapter import BlockingAdapter
from tests.helpers.waiting import TIMEOUT_S


@pytest.fixture
def fake(monkeypatch):
    """Three fake nodes. n1 is the leader, and comes first in the round robin for reads."""
    next_reader = Endpoints.next_reader
    monkeypatch.setattr(
        Endpoints, "next_reader", lambda self, now_s, _random: next_reader(self, now_s, lambda: 0.0)
    )
    cluster = FakeCluster()
    yield cluster
    cluster.stop()


@pytest.fixture(params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def connect(request):
    """A client factory like Statehouse(), so that each test runs against both clients."""
    return request.param


@pytest.fixture
def no_retries(monkeypatch):
    """Makes calls give up after their first failure, regardless of machine speed."""

    @contextmanager
    def without_retries():
        with monkeypatch.context() as patched:
            patched.setattr(RetryState, "_give_up_at_s", lambda retry: retry._started_s)
            yield

    return without_retries


@pytest.fixture
def client(connect, fake):
    """A client that knows all nodes."""
    with connect(fake.url) as client:
        yield client


@pytest.fixture
def blocking(fake):
    """Like `client`, but only the synchronous one."""
    with Statehouse(fake.url) as client:
        yield client


@pytest.fixture
def external_url():
    """The URL of a fake cluster in a separate process, unaffected if the test forks."""
    code = (
        "from tests.fakes.fake_cluster import FakeCluster; import sys;"
        "print(FakeCluster(1).url, flush=True); sys.stdin.read()"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    yield process.stdout.readline().strip()
    process.communicate(timeout=TIMEOUT_S)


@pytest.fixture
def run_with_client(tmp_path):
    """Run an async scenario with a client of a new node."""
    # The other fixtures must work on Windows, where the server cannot be imported.
    from tests.helpers.served_node import run, serving

    async def main(scenario):
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            await scenario(client)

    return partial(run, main)
