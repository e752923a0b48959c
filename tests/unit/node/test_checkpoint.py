"""Checkpoints of a running node are complete, and are cleaned up afterwards."""

import asyncio
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import grpc
import pytest
from statehouse_server.node.checkpoint import list_checkpoints, remove_checkpoints

from tests.helpers.served_node import drain, run, serving


def unpacked(messages):
    """Return the checkpoint's header, and the concatenated content of its files."""
    (header,) = [message.copy for message in messages if message.HasField("copy")]
    return header, b"".join(message.data for message in messages)


async def wait_for_cleanup(node_dir):
    while list((node_dir / "data" / "outgoing").iterdir()):
        await asyncio.sleep(0.01)


def test_checkpoint_is_complete_and_skips_known_files(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            for number in range(20):
                await node.commit(("a", f"k{number}", "1"))
            header, data = unpacked(await node.call("cluster", "CopyState"))
            assert (header.commit_ts, header.node_name, header.cluster_id) == (20, "n1", "c1")
            assert len(data) == sum(file.size_bytes for file in header.files)
            tables = [file for file in header.files if file.fingerprint]
            assert list(header.files[: len(tables)]) == tables
            first = data[: tables[0].size_bytes]
            assert sha256(first[-16 * 1024 :]).digest() == tables[0].fingerprint

            known = [file.fingerprint for file in tables]
            new_header, new_data = unpacked(await node.call("cluster", "CopyState", known=known))
            new_files = [file for file in new_header.files if file.fingerprint not in known]
            assert len(new_data) == sum(file.size_bytes for file in new_files) < len(data)
            error = await node.expect_error("cluster", "CopyState", known=[b"short"])
            assert error.reason == "REASON_INVALID_ARGUMENT"
            await wait_for_cleanup(tmp_path)

    run(scenario)


def test_checkpoint_works_below_the_disk_reserve(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            settings = node.node._settings
            no_space = replace(settings, bounds=replace(settings.bounds, disk_reserve_bytes=2**62))
            monkeypatch.setattr(node.node, "_settings", no_space)
            header, _ = unpacked(await node.call("cluster", "CopyState"))
            assert header.commit_ts == 1
            monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=0))
            assert (await node.expect_error("cluster", "CopyState")).reason == "REASON_STORAGE_FULL"
            await wait_for_cleanup(tmp_path)

    run(scenario)


def test_checkpoint_ends_when_its_reader_leaves_or_it_is_aborted(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(
                *[("a", f"k{number}", b"%d" % number * 250_000) for number in range(9)]
            )
            for ended_by in ("the reader", "the node"):
                stream = node.stream("cluster", "CopyState")
                while not (await stream.read()).data:
                    pass
                if ended_by == "the reader":
                    stream.cancel()
                else:
                    remove_checkpoints(node.node._settings, list_checkpoints(node.node._settings))
                    with pytest.raises(grpc.aio.AioRpcError, match="the backup was aborted"):
                        await drain(stream)
                await wait_for_cleanup(tmp_path)

    run(scenario)
