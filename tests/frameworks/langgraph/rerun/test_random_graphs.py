"""With unchanged code, the steps of random graphs are unchanged, beside a writer of their memories."""

import asyncio
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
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
from statehouse.testing import Server
from tests.frameworks.langgraph.oldest_support import OLDEST, run_with
from tests.frameworks.langgraph.rerun.support import MEMORIES, config_of
from tests.frameworks.support import random_graphs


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

    async def abefore(self, name, config):
        self.names.append(name)


@dataclass
class Remembering(random_graphs.Node):
    """Adds to its result what it has read of the store."""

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


def check_seed(client, seed):
    observer, store, config = Counting(), StatehouseStore(client), config_of(f"t{seed}")
    saver = StatehouseSaver(client, serde=EncryptedSerializer(Cipher()) if seed % 3 == 0 else None)
    graph = random_graphs.random_graph(seed, observer, Remembering).compile(saver, store=store)

    def invoke(given):
        if seed % 2:
            return asyncio.run(graph.ainvoke(given, config, durability=DURABILITY))
        return graph.invoke(given, config, durability=DURABILITY)

    with writer(store, seed):
        for given in (random_graphs.first_input(1), {"turn": 2}):
            result = invoke(given)
            while questions := result.get("__interrupt__"):
                result = invoke(Command(resume={each.id: "yes" for each in questions}))

    leaves = leaves_of(graph)
    ran = [name for name in leaves if name.rpartition("|")[2] in observer.names]
    nodes, head = [name for name in ran if name == ran[0] or Random(name + str(seed)).random() < 0.7], client.head()
    original, observer.names = Counter(observer.names), []
    if seed % 2:
        steps = asyncio.run(arerun_steps(graph, [f"t{seed}"], nodes=nodes, concurrency=4))
    else:
        steps = rerun_steps(graph, [f"t{seed}"], nodes=nodes, concurrency=4)
    assert client.head() == head
    assert Counter(observer.names) == Counter(step.node.rpartition("|")[2] for step in steps)
    assert {step.node for step in steps} == set(nodes)
    return steps
