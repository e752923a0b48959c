"""Writes tests/data/level-5. It has to run with commit 868b382c, and with all frameworks.

From the root of the checkout, after scripts/conformance has installed the frameworks:

    OLD=$(mktemp -d); git archive 868b382c statehouse sdk cluster proto | tar -x -C "$OLD"
    PYTHONPATH=$OLD:$OLD/sdk:$OLD/cluster:$OLD/proto:$PWD \
        build/conformance-*/bin/python -P tests/compat/make_level_5_data.py
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

from statehouse_server.core.feature_levels import FEATURE_LEVEL

from statehouse import Statehouse
from tests.compat import level_5_data as engine
from tests.frameworks.level_5_data import INTEGRATIONS
from tests.helpers.shifted_node import ShiftedNode


async def write_integrations(url):
    answers = {}
    for kind in INTEGRATIONS:
        async with kind.connected(url) as integration:
            await integration.write()
            answers[kind.__name__] = await integration.answers()
    return answers


def write(node):
    # The data directory remembers the address, so it must be one that no test's node gets.
    node.url = "127.0.0.1:28772"
    node.clock_offset_s = -2 * engine.DAY_S
    node.start()
    with Statehouse(node.url) as client:
        engine.write_first_day(client)
    node.kill()
    node.clock_offset_s = 0
    node.start()
    with Statehouse(node.url) as client:
        engine.write_second_day(client)
        last = client.head().commit_ts
        save("integrations", asyncio.run(write_integrations(node.url)))
        save("engine", {"last": last, "answers": engine.answers(client, last)})
    node.ctl("backup", "node.backup")
    # After a crash, the next release also has to apply the tail of the old log.
    node.kill()


def save(name, answers):
    """One line for each query."""

    def lines(value, depth):
        if not depth or not isinstance(value, dict):
            return json.dumps(value)
        fields = (f"{json.dumps(key)}: {lines(part, depth - 1)}" for key, part in value.items())
        return "{\n" + ",\n".join(fields) + "\n}"

    (engine.FIXTURE / f"{name}.json").write_text(lines(answers, 3) + "\n")


def anonymous(member):
    """Leaves out RocksDB's diagnostic logs, which describe the machine."""
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if Path(member.name).name.startswith("LOG") else member


def main():
    if FEATURE_LEVEL != 5:
        sys.exit(__doc__)
    # The default holder of a lease.
    socket.gethostname = lambda: "worker"
    with tempfile.TemporaryDirectory() as directory, ShiftedNode(Path(directory)) as node:
        write(node)
        with tarfile.open(engine.FIXTURE / "node.tar.xz", "w:xz") as archive:
            for name in ("data", "node.backup"):
                archive.add(node.directory / name, name, filter=anonymous)


if __name__ == "__main__":
    main()
