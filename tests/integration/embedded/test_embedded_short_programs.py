"""Programs that use an embedded directory only briefly get a server's background work."""

import asyncio
import os
import signal
import sys
from contextlib import suppress

import pytest

from statehouse import AsyncStatehouse, LeaseHeldError, LeaseLostError, Statehouse
from tests.helpers.embedded import is_open, node_pid, run
from tests.helpers.markers import read_files
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

SECRET = "4111-c0ffee-decade-facade-1111"


@pytest.fixture
def shift_clock(tmp_path, monkeypatch):
    """Returns a function that sets the wall clock of later nodes ahead by some seconds."""

    def shift(seconds):
        (tmp_path / "sitecustomize.py").write_text(
            f"import time\nreal = time.time_ns\ntime.time_ns = lambda: real() + {seconds} * 10**9\n"
        )

    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    return shift


def has_secret(directory):
    return SECRET.encode() in read_files(directory)


def test_last_close_finishes_an_erasure(directory, caplog):
    async def erase():
        async with AsyncStatehouse(directory) as client:
            await client.put("ada", "card", SECRET)
            assert has_secret(directory)
            await client.erase("ada", key="card", timeout=0)

    asyncio.run(erase())
    assert not is_open(directory)
    assert not has_secret(directory)
    assert not caplog.records


def test_exit_without_close_finishes_an_erasure(directory):
    code = f"""
        client.put("ada", "card", "{SECRET}")
        client.erase("ada", key="card", timeout=0)
        del client
        """
    run(directory, code)
    # As when a container's first process exits. The node may already have stopped by itself.
    with suppress(ProcessLookupError):
        os.kill(node_pid(directory), signal.SIGKILL)
    eventually(lambda: not is_open(directory))
    assert not has_secret(directory)


def test_close_warns_of_an_erasure_that_cannot_finish_and_the_next_one_does(directory, caplog):
    with Statehouse(directory) as other:
        other.put("ada", "card", SECRET)
        # A snapshot that is never removed keeps the erasure from being confirmed.
        (directory / "outgoing" / "snapshot").mkdir()
        client = Statehouse(directory, timeout=2)
        client.erase("ada", key="card", timeout=0)
    assert not caplog.records
    client.close()
    assert "Erased values are still in the files" in caplog.text
    eventually(lambda: not is_open(directory))

    caplog.clear()
    with Statehouse(directory) as client:
        assert client.get("ada", "card") is None
    assert not caplog.records
    assert not has_secret(directory)


def test_time_while_closed_counts_against_leases(directory, shift_clock):
    code = """
        client.lease("billing", "mailer", ttl=600).acquire()
        client.lease("billing", "printer", ttl=3600).acquire()
        os._exit(0)
        """
    with Statehouse(directory) as client:
        client.health()
        run(directory, code)

    shift_clock(601)
    with Statehouse(directory) as client:
        with client.lease("billing", "mailer", timeout=0):
            pass
        with pytest.raises(LeaseHeldError):
            client.lease("billing", "printer", timeout=0).acquire()


def test_holder_is_fenced_if_a_wrong_clock_ends_its_lease(directory, shift_clock):
    with Statehouse(directory) as client:
        lease = client.lease("billing", "printer", ttl=600)
        lease.acquire()
        # Now, because the client forgets the token once it learns that the lease has ended.
        token, tx = lease.token, client.begin_transaction()
        tx.require(lease)
        shift_clock(601)
        os.kill(node_pid(directory), signal.SIGKILL)
        with client.lease("billing", "printer", timeout=0) as successor:
            assert successor.token > token
            tx.write("billing", "printed", True)
            with pytest.raises(LeaseLostError):
                tx.commit()


def test_retention_runs_in_a_program_that_writes_once(directory, shift_clock):
    with Statehouse(directory) as client:
        client.retention.set(versions=1)
        for number in range(5):
            client.put("agent", "key", number)
        assert client.retention.preview(versions=1).versions == 4
    shift_clock(2 * 3600)
    with Statehouse(directory) as client:
        client.put("agent", "other", 1)
    shift_clock(0)  # Now all history is too recent to trim.
    with Statehouse(directory) as client:
        assert client.retention.preview(versions=1).versions == 0


@pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")
def test_first_process_of_a_container_collects_no_zombies(directory):
    code = """
        import ctypes, psutil
        from tests.helpers.waiting import eventually
        PR_SET_CHILD_SUBREAPER = 36  # Inherits orphans, as PID 1 does.
        assert ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
        client.increment("agent", "n")
        [node] = psutil.Process().children()
        node.kill()
        print(client.increment("agent", "n"))
        client.close()
        eventually(lambda: not psutil.Process().children())
        """
    assert run(directory, code) == "2"
