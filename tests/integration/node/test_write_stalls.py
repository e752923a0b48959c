"""A node whose table files cannot be synced, so that RocksDB holds its writes back."""

import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from click.testing import CliRunner
from statehouse.cli.main import cli

from statehouse import Statehouse, StatehouseError
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler"
)

HANGING_TABLE_SYNCS = r"""
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
  char link[40], path[4096] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, ".sst"))
    while (access(MARKER, F_OK) == 0) usleep(20000);
  return syscall(SYS_fdatasync, file);
}
"""


@pytest.fixture
def marker(tmp_path, monkeypatch):
    """While this file exists, new processes hang in each sync of a table file."""
    marker, library = tmp_path / "hang", tmp_path / "hang.so"
    command = ["cc", "-shared", "-fPIC", f'-DMARKER="{marker}"', "-o", library, "-x", "c", "-"]
    subprocess.run(command, input=HANGING_TABLE_SYNCS, text=True, check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    yield marker
    marker.unlink(missing_ok=True)


def write_until_failure(url):
    """Return the keys whose writes were acknowledged."""
    keys = []
    with Statehouse(url, timeout=10) as client, suppress(StatehouseError):
        for key in map(str, range(200)):
            client.put("documents", key, os.urandom(900_000))
            keys.append(key)
    return keys


def test_it_serves_reads_names_its_disk_and_stops_on_request(fresh_cluster, marker):
    cluster = fresh_cluster(nodes=1)
    node, url = cluster.node(1), cluster.endpoints
    with Statehouse(url) as client, ThreadPoolExecutor() as pool:
        client.put("settings", "model", "large")
        marker.touch()
        writer = pool.submit(write_until_failure, url)
        eventually(lambda: "blocked; check the disk" in node.log.read_text())
        assert client.get("settings", "model") == "large"
        status = CliRunner().invoke(cli, ["--url", url, "cluster", "status"])
        assert "waiting for its disk" in status.output

        os.kill(node.pid(), signal.SIGTERM)
        eventually(lambda: node.pid() is None)
        acknowledged = writer.result()
        marker.unlink()
        cluster.restart(1)
        assert set(client.list_keys("documents")) >= set(acknowledged)
        assert not client.cluster.status(node.client_address).corruption


@pytest.mark.slow
def test_the_database_of_text_holds_no_write_back(tmp_path, marker):
    script = f"""if True:
        import os, pathlib
        from statehouse_server.storage.state_store import StateStore
        from statehouse_server.storage.frameworks.thread_text.database import Page

        store = StateStore(pathlib.Path("{tmp_path}/state"), now_us=int, reserve_bytes=1)
        text = store.text_database
        pathlib.Path("{marker}").touch()
        for number in range(100):
            with text.claimed(agent := b"%d" % number) as claim:
                text.save(agent, claim, [Page(text=os.urandom(900_000))], store.head)
        text.drop([b"0"])
        print([text.page(agent) is not None for agent in (b"0", b"1", b"99")], flush=True)
        os._exit(0)
    """
    output = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert output == "[False, True, False]\n"
