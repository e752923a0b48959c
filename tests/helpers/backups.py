"""Creates a backup of an in-process store, in the format of `statehousectl backup`."""

import asyncio

from statehouse._shared.backup.backup_format import Manifest, Writer
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.settings import ClusterSettings
from statehouse_server.core.codec import STORE_FORMAT
from statehouse_server.node.checkpoint import copy_state


async def _parts(store, directory):
    data_directory = DataDirectory.open(directory)
    try:
        settings = ClusterSettings(name="n1", directory=data_directory)
        return [part async for part in copy_state(store, settings, ()) if part is not None]
    finally:
        data_directory.close()


def back_up(store, directory, file, **changes):
    """Write a full backup of the store to `file`, using `directory` for the checkpoint."""
    checkpoint, *data = asyncio.run(_parts(store, directory))
    data = b"".join(data)
    with file.open("wb") as out:
        writer, files = Writer(out), []
        for entry in checkpoint.files:
            writer.begin(entry.name, entry.fingerprint, entry.size_bytes)
            writer.write(data[: entry.size_bytes])
            files.append(writer.end())
            data = data[entry.size_bytes :]
        fields = {
            "cluster_id": "old",
            "node_name": "n1",
            "node_uuid": "u1",
            "commit_ts": checkpoint.commit_ts,
            "committed_at_us": checkpoint.committed_at_us,
            "taken_at_us": checkpoint.committed_at_us,
            "chain_head": checkpoint.chain_head.hex(),
            "store_format": STORE_FORMAT,
        }
        writer.finish(Manifest(**fields | changes, files=tuple(files)))
    return file
