"""Programs that open a directory for each request, and close or drop what they opened."""

import asyncio
import gc
import os
import shutil
import signal
import subprocess
import sys

import pytest
from statehouse._client.transport.local import reopening
from statehouse.integrations.chat import AsyncChat, Chat

from statehouse import AsyncStatehouse, Statehouse
from tests.helpers.embedded import is_open, node_pid, run
from tests.helpers.waiting import TIMEOUT_S, eventually

MESSAGE = {"role": "user", "content": "Hello"}


@pytest.fixture
def directory(tmp_path):
    yield tmp_path / "agent-data"
    Statehouse(tmp_path / "agent-data").close()


def drop_a_chat(directory):
    Chat("chat", directory).append(MESSAGE)
    gc.collect()


def outlast_an_unused_node(directory):
    """Return once a node whose client was dropped later than all others has stopped."""
    Statehouse(directory).health()
    gc.collect()
    eventually(lambda: not is_open(directory))


def open_and_close(directory):
    with Statehouse(directory) as client:
        client.health()


def test_dropped_integrations_share_a_node_until_the_last_close(directory, tmp_path):
    asyncio.run(AsyncChat("chat", directory).append(MESSAGE))
    gc.collect()
    pid = node_pid(directory)
    outlast_an_unused_node(tmp_path / "other")
    drop_a_chat(directory)
    assert node_pid(directory) == pid
    open_and_close(directory)
    assert not is_open(directory)


def test_only_the_latest_directory_is_kept_and_only_for_a_while(directory, tmp_path, monkeypatch):
    drop_a_chat(tmp_path / "other")
    drop_a_chat(directory)
    eventually(lambda: not is_open(tmp_path / "other"))
    assert is_open(directory)
    open_and_close(directory)
    monkeypatch.setattr(reopening, "_KEEP_S", 0.2)
    drop_a_chat(directory)
    eventually(lambda: not is_open(directory))


@pytest.mark.slow
@pytest.mark.parametrize(
    "close",
    [
        lambda directory: Statehouse(directory).close(),
        lambda directory: asyncio.run(AsyncStatehouse(directory).close()),
        lambda directory: Chat("chat", directory).close(),
        lambda directory: asyncio.run(AsyncChat("chat", directory).aclose()),
    ],
    ids=["client", "asyncio client", "integration", "asyncio integration"],
)
def test_closing_something_unused_stops_the_kept_node(directory, close):
    drop_a_chat(directory)
    close(directory)
    assert not is_open(directory)


@pytest.mark.slow
def test_a_plain_close_after_asyncio_calls_keeps_no_node(directory):
    with AsyncChat("chat", directory) as chat:
        asyncio.run(chat.append(MESSAGE))
    del chat
    gc.collect()
    eventually(lambda: not is_open(directory))


def test_an_integration_that_is_collected_after_the_last_close_keeps_no_node(directory):
    garbage = [Chat("chat", directory)]
    garbage[0].append(MESSAGE)
    open_and_close(directory)
    garbage.clear()
    gc.collect()
    eventually(lambda: not is_open(directory))


@pytest.mark.slow
def test_a_kept_directory_can_be_deleted_and_recreated(directory, caplog):
    for _ in range(5):
        assert Chat("chat", directory).messages() == []
        drop_a_chat(directory)
        shutil.rmtree(directory)
    assert not caplog.records


@pytest.mark.slow
def test_the_kept_node_stops_after_the_exit_and_a_fork_does_not_end_it(directory):
    code = """
        from statehouse.integrations.chat import Chat
        import warnings
        warnings.simplefilter("ignore", DeprecationWarning)  # About forking with threads.
        Chat("chat", sys.argv[1]).messages()
        if not os.fork():
            with client:
                client.health()
            os._exit(0)
        os.wait()
        print(os.path.exists(sys.argv[1] + "/local/address"))
    """
    assert run(directory, code) == "True"
    eventually(lambda: not is_open(directory))


def test_repeated_starts_log_one_warning_whose_line_ends_them(directory, caplog):
    for _ in range(3):
        open_and_close(directory)
    assert not caplog.records
    for _ in range(2):
        open_and_close(directory)
    (warning,) = caplog.messages
    program = {}
    exec(warning.partition("your program: ")[2], program)
    with program["keep_open"]:
        pid = node_pid(directory)
        open_and_close(directory)
        assert is_open(directory)
        assert node_pid(directory) == pid


@pytest.mark.slow
def test_replacing_a_crashed_node_is_not_blamed_on_the_program(directory, caplog):
    with Statehouse(directory) as client:
        for _ in range(4):
            client.put("scout", "key", 1)
            os.kill(node_pid(directory), signal.SIGKILL)
    assert "keep_open" not in caplog.text


def test_node_starts_if_the_packages_are_only_on_sys_path(directory, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    (tmp_path / "asyncio.py").write_text("raise RuntimeError('a file of the program')")
    code = f"""
import asyncio, sys
sys.path[:0] = [".", *{[os.path.abspath(path) for path in sys.path]!r}]
from statehouse import Statehouse
with Statehouse({str(directory)!r}) as client:
    print(client.increment("scout", "runs"))
"""
    result = subprocess.run(
        [tmp_path / "bare/bin/python", "-P", "-c", code],
        env={name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert result.stdout == "1\n", result.stderr
