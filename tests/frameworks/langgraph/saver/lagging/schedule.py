"""Holds back a run's saves until later steps have run, in the same way for any saver.

A save goes ahead only while its graph stands still: before the nodes of a step, or at the end of
the run. So a seed decides exactly which later edits each save can see.
"""

import asyncio
import copy
import threading
from collections import defaultdict
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from random import Random
from unittest.mock import patch

from langgraph.pregel._loop import PregelLoop

from tests.frameworks.support.random_graphs import Observer

LAGS = (0, 0, 0, 1, 2, 100)


@dataclass
class Save:
    last_step: int = 0
    """The last step that may run before it."""
    released: Future = field(default_factory=Future)
    done: Future = field(default_factory=Future)


class Schedule(Observer):
    """When each save of one thread may go ahead.

    Attributes:
        true_values: The values of each checkpoint when LangGraph made it, by id.
        nodes: The nodes that have begun.
    """

    def __init__(self, seed):
        self.true_values, self.nodes = {}, []
        self._seed, self._lock, self._is_holding = seed, threading.Lock(), False
        self._saves, self._of_graph = {}, defaultdict(list)

    @contextmanager
    def holding_saves(self):
        """LangGraph has no public hook for the moments at which it makes a checkpoint, or stops."""
        make, stop = PregelLoop._put_checkpoint, PregelLoop._suppress_interrupt

        def make_and_note(loop, metadata):
            previous = getattr(loop, "_put_checkpoint_fut", None)
            make(loop, metadata)
            if getattr(loop, "_put_checkpoint_fut", None) is not previous:
                self._note(loop)

        def stop_and_release(loop, *error):
            try:
                return stop(loop, *error)
            finally:
                self._release(_graph_of(loop), before_step=1000)

        with ExitStack() as stack:
            stack.enter_context(patch.object(PregelLoop, "_put_checkpoint", make_and_note))
            stack.enter_context(patch.object(PregelLoop, "_suppress_interrupt", stop_and_release))
            stack.enter_context(patch.object(self, "_is_holding", True))
            yield

    def before(self, name, config):
        for save in self._begin(name, config):
            save.done.result()

    async def abefore(self, name, config):
        for save in self._begin(name, config):
            await asyncio.wrap_future(save.done)

    def save_of(self, checkpoint):
        save = self._saves.setdefault(checkpoint["id"], Save())
        if not self._is_holding:
            save.released.set_result(None)
        return save

    def _note(self, loop):
        self.true_values[loop.checkpoint["id"]] = copy.deepcopy(loop.checkpoint["channel_values"])
        save, metadata = self.save_of(loop.checkpoint), loop.checkpoint_metadata
        step = metadata["step"]
        save.last_step = step + Random(f"{self._seed}/{step}").choice(LAGS)
        self._of_graph[_graph_of(loop)].append(save)
        if loop.durability == "sync" and metadata["source"] == "loop":
            self._release(_graph_of(loop), before_step=1000)

    def _begin(self, name, config):
        self.nodes.append(name)
        graph = config["configurable"]["checkpoint_ns"].rpartition("|")[0]
        return self._release(graph, config["metadata"]["langgraph_step"])

    def _release(self, graph, before_step):
        """Release the saves that are due, and return all that are released."""
        released = []
        with self._lock:
            for save in self._of_graph[graph]:
                if not save.released.done():
                    if save.last_step >= before_step:
                        break
                    save.released.set_result(None)
                released.append(save)
        return released


def _graph_of(loop):
    return loop.config["configurable"].get("checkpoint_ns", "")


class Scheduled:
    """A mixin for a saver."""

    schedule: Schedule

    def put(self, config, checkpoint, metadata, new_versions):
        save = self.schedule.save_of(checkpoint)
        save.released.result()
        try:
            return super().put(config, checkpoint, metadata, new_versions)
        finally:
            save.done.set_result(None)

    async def aput(self, config, checkpoint, metadata, new_versions):
        save = self.schedule.save_of(checkpoint)
        await asyncio.wrap_future(save.released)
        try:
            return await super().aput(config, checkpoint, metadata, new_versions)
        finally:
            save.done.set_result(None)
