"""With unchanged code, random graphs are unchanged, beside a writer of their memories."""

import asyncio
import copy
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from random import Random

import pytest
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.config import get_store
from langgraph.types import Command
from statehouse.integrations.langgraph import (
    StatehouseSaver,
    StatehouseStore,
    arerun_steps,
    rerun_steps,
)

from statehouse import Statehouse
from tests.frameworks.langgraph.oldest_support import OLDEST, run_with
from tests.frameworks.support import random_graphs

MEMORIES = ("memories", "u1")


def text_of(item):
    return item and item.value["text"]


READS = [
    lambda store, key: text_of(store.get(MEMORIES, key)),
    lambda store, _: list(map(text_of, store.search(MEMORIES, limit=3))),
    lambda store, key: list(map(text_of, store.search(MEMORIES, query=key, limit=3))),
    lambda store, key: list(map(text_of, store.search(MEMORIES, filter={"key": key}))),
    lambda store, _: store.list_namespaces(),
    lambda store, key: store.put(MEMORIES, key, {"text": f"{key} by a step", "key": key}),
]


class Counting(random_graphs.Observer):
    def __init__(self):
        self.names = []

    def before(self, name, config):
        self.names.append(name)


@dataclass
class Remembering(random_graphs.Node):
    """Adds to its result what it has read of the store."""

    edits_in_place = False

    @property
    def run(self):
        """LangGraph finds a subgraph in a closure, but not in an attribute."""
        subgraph = self.subgraph

        def run(state, config):
            self.observer.before(self.name, config)
            inner = subgraph and subgraph.invoke(random_graphs.first_input(state["turn"]))
            return self._result(state if self.edits_in_place else copy.deepcopy(state), inner)

        return run

    def _result(self, state, inner):
        result, rng = super()._result(state, inner), Random(f"{self.name}/{state['turn']}")
        seen = [rng.choice(READS)(get_store(), rng.choice("abcd")) for _ in range(rng.randrange(4))]
        return result | {"log": [*result["log"], str(seen)]}

    async def arun(self, state, config):
        return await asyncio.to_thread(self.run, state, config)


class Cipher:
    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, name, ciphertext):
        return ciphertext[::-1]


@contextmanager
def writer(store, seed):
    has_ended, rng = threading.Event(), Random(seed)

    def write():
        while not has_ended.wait(0.002):
            key, namespace = rng.choice("abcd"), rng.choice([MEMORIES, MEMORIES, ("other",)])
            if rng.random() < 0.35:
                store.delete(namespace, key)
            else:
                store.put(namespace, key, {"text": f"{key} {rng.random()}", "key": key})

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def leaves_of(graph):
    graphs = {"": graph, **dict(graph.get_subgraphs())}
    names = [f"{path}|{node}".lstrip("|") for path, each in graphs.items() for node in each.nodes]
    return [name for name in names if name not in graphs and "__start__" not in name]


def record(graph, seed):
    config = {"configurable": {"thread_id": f"t{seed}"}}

    def invoke(given):
        if seed % 2:
            return asyncio.run(graph.ainvoke(given, config))
        return graph.invoke(given, config)

    with writer(graph.store, seed):
        for given in (random_graphs.first_input(1), {"turn": 2}):
            result = invoke(given)
            while questions := result.get("__interrupt__"):
                result = invoke(Command(resume={each.id: "yes" for each in questions}))


def rerun_seed(client, seed):
    """Odd seeds use asyncio, and every third is encrypted."""
    observer = Counting()
    saver = StatehouseSaver(client, serde=EncryptedSerializer(Cipher()) if seed % 3 == 0 else None)
    builder = random_graphs.random_graph(seed, observer, Remembering)
    graph = builder.compile(saver, store=StatehouseStore(client))
    record(graph, seed)

    ran = [name for name in leaves_of(graph) if name.rpartition("|")[2] in observer.names]
    nodes = Random(seed).sample(ran, max(len(ran) - 1, 1))
    head, observer.names = client.head(), []
    if seed % 2:
        steps = asyncio.run(arerun_steps(graph, [f"t{seed}"], nodes=nodes, concurrency=4))
    else:
        steps = rerun_steps(graph, [f"t{seed}"], nodes=nodes, concurrency=4)
    assert client.head() == head
    assert Counter(observer.names) == Counter(step.node.rpartition("|")[2] for step in steps)
    assert {step.node for step in steps} == set(nodes)
    return steps


def check_seeds(client, seeds):
    steps = [step for seed in seeds for step in rerun_seed(client, seed)]
    assert [step for step in steps if step.verdict != "unchanged"] == []


@pytest.mark.slow
def test_unchanged_code_is_exact(statehouse):
    check_seeds(statehouse, range(12))


@pytest.mark.slow
def test_unchanged_code_is_exact_on_the_oldest_langgraph(statehouse_server, statehouse):
    versions = {name: OLDEST[name] for name in ("langgraph", "langgraph-checkpoint")}
    result = run_with(versions, __file__, statehouse_server.url, statehouse.namespace)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
def test_an_edit_in_place_that_the_record_has_caught_is_marked(statehouse, monkeypatch):
    monkeypatch.setattr(Remembering, "edits_in_place", True)
    for seed in range(12, 18):
        for step in rerun_seed(statehouse, seed):
            is_marked = step.approximate == ("cart is edited in place, so its record may be off",)
            assert step.verdict == "unchanged" or is_marked


if __name__ == "__main__":
    assert version("langgraph") == OLDEST["langgraph"]
    with Statehouse(sys.argv[1], sys.argv[2]) as main_client:
        check_seeds(main_client, range(6))
