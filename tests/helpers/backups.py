"""Makes a backup of a store in this process, as `statehousectl backup` does of a node."""

from __future__ import annotations

import asyncio

from statehouse._backup_format import Manifest, Writer
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.settings import ClusterSettings
from statehouse_server.core.codec import STORE_FORMAT
from statehouse_server.node.checkpoint import copy_state


async def _parts(store, folder):
    directory = DataDirectory.open(folder)
    try:
        settings = ClusterSettings(name="n1", directory=directory)
        return [part async for part in copy_state(store, settings, ()) if part is not None]
    finally:
        directory.close()


def back_up(store, folder, file, **changes):
    """Writes a whole backup of the store; `folder` takes its copy meanwhile."""
    copy, *data = asyncio.run(_parts(store, folder))
    data = b"".join(data)
    with file.open("wb") as out:
        writer, files = Writer(out), []
        for each in copy.files:
            writer.begin(each.name, each.fingerprint, each.size_bytes)
            writer.write(data[: each.size_bytes])
            files.append(writer.end())
            data = data[each.size_bytes :]
        facts = {
            "cluster_id": "old",
            "node_name": "n1",
            "node_uuid": "u1",
            "commit_ts": copy.commit_ts,
            "committed_at_us": copy.committed_at_us,
            "chain_head": copy.chain_head.hex(),
            "store_format": STORE_FORMAT,
        }
        writer.finish(Manifest(**facts | changes, files=tuple(files)))
    return file
