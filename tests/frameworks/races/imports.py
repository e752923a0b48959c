"""The scene of LangGraph's importer: its source has changed since the first import."""

import sqlite3
from contextlib import closing, nullcontext
from typing import NamedTuple

from langchain_core.messages import HumanMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.sqlite import SqliteStore
from statehouse.forgetting import forget
from statehouse.integrations._base.database import open_sqlite
from statehouse.integrations._base.migration import Migration, RefusedError
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore, migration
from statehouse.integrations.langgraph._transfer.importer.procedure import import_all

from tests.frameworks.races.model import Call, Scene, Then, markers
from tests.helpers.waiting import TIMEOUT_S

CONFIG = {"configurable": {"thread_id": "thread"}, "metadata": {"user_id": "ada"}}
MEMORIES = ("memories", "ada")
GRAPH = StateGraph(MessagesState).add_node("bot", lambda _: {}).add_edge(START, "bot").compile()


class State(NamedTuple):
    thread: tuple = ("m1",)
    memory: tuple = ("fact",)


class Import(Scene):
    errors = (RefusedError,)

    async def set_up(self):
        self._path = self.node.directory / f"{self.namespace}.db"
        self._write_source("m1", memory=["fact"])
        await self._import()
        self._write_source("m2", memory=["fact", "more"])
        self.planted -= {"m2", "more"}  # They are only in the source so far.
        return State()

    async def read(self):
        app = GRAPH.copy({"checkpointer": StatehouseSaver(self.client)})
        memories = await StatehouseStore(self.client).asearch(MEMORIES)
        return State(markers((await app.aget_state(CONFIG)).values), markers(memories))

    def import_again(self):
        def step(state, _result):
            # What was erased here is left alone.
            if state.thread == ("m1",):
                yield Then(state._replace(thread=("m1", "m2")), step)
            if state.memory == ("fact",):
                yield Then(state._replace(memory=("fact", "more")), step)
            if state.thread != ("m1",) and state.memory != ("fact",):
                yield state

        return Call(self._import, step)

    def forget(self):
        async def run():
            whose = {"metadata": {"user_id": "ada"}, "memories": [MEMORIES]}
            await forget(self.client, **whose, reason="request", timeout=TIMEOUT_S)

        def step(state, _result):
            if state.thread:
                yield Then(state._replace(thread=()), step)
            if state.memory:
                yield Then(state._replace(memory=()), step)
            if state == State((), ()):
                yield state

        return Call(run, step, ("m1", "fact"))

    def _write_source(self, message, memory):
        connection = sqlite3.connect(self._path, check_same_thread=False, isolation_level=None)
        with closing(connection):
            connection.execute("PRAGMA synchronous=OFF")
            app = GRAPH.copy({"checkpointer": SqliteSaver(connection)})
            app.invoke({"messages": [HumanMessage(self.text(message))]}, CONFIG, durability="sync")
            store = SqliteStore(connection)
            store.setup()
            store.put(MEMORIES, "key", {"text": " ".join(map(self.text, memory))})

    async def _import(self):
        with open_sqlite(self._path) as database:
            job = Migration(database, _without_progress_bar, _ignore, _ignore)
            sources = [migration._take_threads(job), migration._take_store(job)]
            await import_all(self.client, job, sources)


def _without_progress_bar(items, *_arguments, **_options):
    return nullcontext(items)


def _ignore(*_arguments):
    pass
