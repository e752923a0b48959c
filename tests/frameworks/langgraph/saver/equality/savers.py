"""Savers that give Statehouse and PostgreSQL the same checkpoints and pending writes."""

import asyncio
import math

from langgraph.checkpoint.postgres import PostgresSaver
from statehouse.integrations.langgraph import StatehouseSaver

POSTGRES_THREAD = "thread"
"""The thread keeps this id on PostgreSQL, while on Statehouse it may move to a copy."""

PRUNED_THREAD = "pruned"
"""A copy of that thread, which PostgresSaver has pruned."""

_IDLE_ITERATIONS = 100
"""More iterations of the event loop than LangGraph needs between two calls of a saver."""


class CrashError(Exception):
    """The worker is dead, so it stores nothing more."""


class InlinePostgresSaver(PostgresSaver):
    """Serves asyncio callers without yielding, so that its calls keep their order."""

    async def aget_tuple(self, config):
        return self.get_tuple(config)

    async def aget_delta_channel_history(self, **options):
        return self.get_delta_channel_history(**options)

    def prune_a_copy(self):
        """Replace `PRUNED_THREAD`."""
        self.delete_thread(PRUNED_THREAD)
        for table in ("checkpoints", "checkpoint_blobs", "checkpoint_writes"):
            self.conn.execute(
                f"CREATE TEMPORARY TABLE copied AS"
                f" SELECT * FROM {table} WHERE thread_id = '{POSTGRES_THREAD}';"
                f" UPDATE copied SET thread_id = '{PRUNED_THREAD}';"
                f" INSERT INTO {table} SELECT * FROM copied; DROP TABLE copied",
                prepare=False,
            )
        self.prune([PRUNED_THREAD])


class Mirror:
    """Repeats on PostgreSQL each write that Statehouse has accepted.

    Attributes:
        writes_until_crash: How many more writes may begin.
    """

    def __init__(self, postgres):
        self.postgres = postgres
        self.writes_until_crash = math.inf
        self._in_progress = set()

    async def write(self, ours, theirs, config, *arguments):
        async def write_both():
            result = await ours(config, *arguments)
            configurable = config["configurable"] | {"thread_id": POSTGRES_THREAD}
            theirs(config | {"configurable": configurable}, *arguments)
            return result

        if self.writes_until_crash <= 0:
            raise CrashError
        self.writes_until_crash -= 1
        task = asyncio.create_task(write_both())
        self._in_progress.add(task)
        task.add_done_callback(self._in_progress.remove)
        # A cancellation between the two writes would make the stored data differ.
        return await asyncio.shield(task)

    async def settle(self):
        """Wait until LangGraph has nothing more to store."""
        idle_iterations = 0
        while idle_iterations < _IDLE_ITERATIONS:
            idle_iterations += 1
            await asyncio.sleep(0)
            if self._in_progress:
                await asyncio.wait(self._in_progress)
                idle_iterations = 0


class MirroredSaver(StatehouseSaver):
    def __init__(self, client, mirror, **options):
        super().__init__(client, **options)
        self._mirror = mirror

    async def aput(self, config, checkpoint, metadata, new_versions):
        arguments = config, checkpoint, metadata, new_versions
        return await self._mirror.write(super().aput, self._mirror.postgres.put, *arguments)

    async def aput_writes(self, config, writes, task_id, task_path=""):
        arguments = config, list(writes), task_id, task_path
        await self._mirror.write(super().aput_writes, self._mirror.postgres.put_writes, *arguments)
