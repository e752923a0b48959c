"""After a random history, `forget --check` says truthfully where a customer's text remains.

The truth is a marker in each customer's text, and a walk over every agent and version that does not
use the node's search. Set FORGET_SEEDS to a range such as 0-199 to run other seeds.
"""

import json
import os
import random
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from typing import IO, NamedTuple
from uuid import uuid4

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.cli.main import run
from statehouse.errors import AgentNotFoundError, MergeConflictError, UnrelatedAgentsError
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.testing.processes import free_base_port, is_listening

from statehouse import Statehouse
from tests.helpers.background import wait_for_background_work
from tests.helpers.waiting import eventually

FIRST, LAST = map(int, os.environ.get("FORGET_SEEDS", "0-9").split("-"))
CUSTOMERS = ("u1", "u10", "a/b c")
STEPS = 24
SEEDS_PER_NODE = 10
NODE = """
import runpy, sys, threading, time

ahead_ns, real_time_ns = 0, time.time_ns
time.time_ns = lambda: real_time_ns() + ahead_ns

def advance():
    global ahead_ns
    for _ in open(0, "rb", buffering=0):
        ahead_ns += 2 * 24 * 3600 * 10**9

from statehouse_server.node import clock_jumps, retention
retention._POLL_S, clock_jumps._DISTRUST_US = 0.05, 0
threading.Thread(target=advance, daemon=True).start()
runpy.run_module("statehouse_server", run_name="__main__")
"""
"""A node whose clock advances by two days at each line of input, so that retention can trim."""


class Node(NamedTuple):
    address: str
    clock: IO[bytes]


@pytest.fixture(scope="module")
def node_for(tmp_path_factory):
    """Return a seed's node. Replays and searches read all of a node's commits, so it is renewed."""
    with ExitStack() as stack:

        @lru_cache(maxsize=1)
        def start(_group):
            stack.close()
            return stack.enter_context(running_node(tmp_path_factory.mktemp("node") / "data"))

        yield lambda seed: start(seed // SEEDS_PER_NODE)


@contextmanager
def running_node(data):
    port = free_base_port(1)
    address = f"127.0.0.1:{port}"
    options = ["--listen", address, "--data", data, "--disk-reserve-mib", 64]
    command = [sys.executable, "-P", "-c", NODE, *options, "--parent-pid", os.getpid()]
    with subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, bufsize=0) as process:
        try:
            eventually(lambda: is_listening(address), description="the node")
            yield Node(address, process.stdin)
        finally:
            process.kill()


class History:
    """Plays an application's operations, and remembers whom it named as each thread's user."""

    def __init__(self, client, node, rng):
        self.client, self.node, self.rng = client, node, rng
        self.markers = {user: f"{rng.getrandbits(64):x}@example.com" for user in CUSTOMERS}
        self.saver, self.store = StatehouseSaver(client), StatehouseStore(client)
        builder = StateGraph(MessagesState).add_node("bot", self._bot).add_edge(START, "bot")
        self.graph = builder.compile(self.saver, store=self.store)
        self.users = {}
        """All users of each thread, including those that it inherited."""
        self.live = {}
        """The latest user of each thread that is not deleted."""
        self.parents, self.runs, self._memory = {}, {}, None

    def play(self):
        for user in CUSTOMERS:
            self._say(self._new_id(), user)
        weights = {self.talk: 4, self.delete: 3, self.fork: 2, self.merge: 2, self.resume: 2}
        weights |= dict.fromkeys([self.tag, self.set_attributes, self.prune, self.anonymous], 1)
        weights |= {self.edit_memory: 1, self.trim: 0.5}
        for operation in self.rng.choices(list(weights), list(weights.values()), k=STEPS):
            (operation if self.live else self.talk)()

    def _bot(self, state):
        if self._memory:
            self.store.put(*self._memory, {"text": state["messages"][-1].content})
        return {"messages": [("ai", "Noted.")]}

    def _new_id(self):
        return f"{self.rng.choice(['', '', 'chat/'])}t{len(self.users)}"

    def _any(self):
        return self.rng.choice(sorted(self.live))

    def _text(self, user):
        return f"Écrivez à\n{self.rng.choice([str.lower, str.upper])(self.markers[user])}"

    def _place(self, user):
        shared = ("tips",), f"tip{self.rng.randrange(3)}"
        return self.rng.choice(
            [(("memories", user), "note"), ((user, "orders"), "1"), (("profiles",), user), shared]
        )

    def _say(self, thread, user, *, names_user=True):
        metadata = {"user_id": user} if names_user else {}
        if thread.startswith("chat/"):
            with Chat(thread[5:], self.client, metadata=metadata or None).step() as step:
                step.append({"role": "user", "content": self._text(user)})
                if self.rng.random() < 0.3:
                    step.put("notes", uuid4().hex, self._text(user))
        else:
            self._memory = self._place(user) if self.rng.random() < 0.6 else None
            self.runs.setdefault(thread, []).append(str(uuid4()))
            metadata["run_id"] = self.runs[thread][-1]
            config = {"configurable": {"thread_id": thread}, "metadata": metadata}
            durability = self.rng.choice(["sync", "exit"])
            self.graph.invoke({"messages": [self._text(user)]}, config, durability=durability)
        if names_user:
            self.users.setdefault(thread, set()).add(user)
            self.live[thread] = user

    def talk(self):
        """Start a thread, continue one, join someone else's, or reuse a deleted one's id."""
        thread = self.rng.choice([self._new_id(), self.rng.choice(sorted(self.users))])
        user = self.rng.choice([*CUSTOMERS, *[self.live.get(thread, CUSTOMERS[0])] * 3])
        self._say(thread, user)

    def resume(self):
        thread = self._any()
        self._say(thread, self.live[thread], names_user=False)

    def anonymous(self):
        number = self.rng.randrange(len(CUSTOMERS))
        self._say(f"anonymous{number}", CUSTOMERS[number], names_user=False)

    def tag(self):
        if (thread := self._any()).startswith("chat/"):
            labels = self.rng.choice([{"tags": ["escalated"]}, {"metadata": {"plan": "free"}}])
            Chat(thread[5:], self.client, **labels).append({"role": "assistant", "content": "Hi"})

    def set_attributes(self):
        self.client.set_attributes(self._any(), self.rng.choice([{}, {"review": "done"}]))

    def prune(self):
        if not (thread := self._any()).startswith("chat/"):
            self.saver.prune([thread], strategy="keep_latest")

    def delete(self):
        thread = self._any()
        del self.live[thread]
        way = self.rng.choice(["plain", "own key", "claimed", "runs", "prune", "remove"])
        if way == "own key":
            self.client.put(thread, "title", "Refund")
        if way == "remove":
            with suppress(AgentNotFoundError):
                self.client.remove_agent(thread)
        elif thread.startswith("chat/"):
            Chat(thread[5:], self.client).delete()
        elif way == "claimed":
            with self.saver.claim(thread) as owner:
                owner.delete_thread(thread)
        elif way == "runs":
            self.saver.delete_for_runs(self.runs.get(thread, []))
        elif way == "prune":
            self.saver.prune([thread], strategy="delete")
        else:
            self.saver.delete_thread(thread)

    def fork(self):
        parent = self._any()
        fork = f"{parent}-fork{len(self.users)}"
        self.client.fork(parent, fork)
        self.parents[fork], self.live[fork] = parent, self.live[parent]
        self.users[fork] = set(self.users[parent])
        if self.rng.random() < 0.6:
            self._say(fork, self.rng.choice([*CUSTOMERS, self.live[fork]]))

    def merge(self):
        forks = [x for x, parent in self.parents.items() if {x, parent} <= self.live.keys()]
        if forks:
            fork = self.rng.choice(forks)
            self.client.put(fork, f"draft/{uuid4().hex}", self._text(self.live[fork]))
            with suppress(UnrelatedAgentsError, MergeConflictError):  # An id was reused.
                self.client.merge(fork, self.parents[fork], prefix="draft/")

    def edit_memory(self):
        user = self.rng.choice(CUSTOMERS)
        if self.rng.random() < 0.5:
            self.store.delete(*self._place(user))
        else:
            self.store.put(*self._place(user), {"text": self._text(user)})

    def trim(self):
        rules = self.client.retention
        rules.set(versions=1)
        start = self.client.head().committed_at
        self.node.clock.write(b"\n")

        def has_advanced():
            self.client.put("clock", uuid4().hex, 1)
            return (self.client.head().committed_at - start).days

        eventually(has_advanced)
        wait_for_background_work(self.client, trimmed=True)
        rules.set()

    def family(self, thread):
        """Return a thread and all its descendants."""
        forks = [fork for fork, parent in self.parents.items() if parent == thread]
        return {thread}.union(*map(self.family, forks))


def walk(client):
    """Return each value that any agent can read in its history, by agent, key and commit."""
    agents = [agent for removed in (False, True) for agent in client.list_agents(removed=removed)]
    # An agent's replay has what it inherited. Only the namespace's has its earlier generations.
    return {
        (agent or item.agent_id, item.key, event.commit_ts): repr(item.value).lower()
        for agent in ("", *agents)
        for event in client.replay(agent)
        for item in event.operations
        if item.value is not None
    }


def holding(versions, *markers):
    return {place for place, value in versions.items() if any(x in value for x in markers)}


@pytest.mark.parametrize(
    "seed",
    [FIRST, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(FIRST + 1, LAST + 1))],
)
def test_a_customers_text_remains_only_where_the_report_says(node_for, seed, capsys):
    node, rng, namespace = node_for(seed), random.Random(seed), f"seed-{seed}"

    def forget(*options):
        command = ["--url", node.address, "--namespace", namespace, "forget", f"user_id={user}"]
        code = run([*command, *options, "--yes", "--wait=60", "--reason=request", "-o", "json"])
        captured = capsys.readouterr()
        assert captured.out, captured.err
        return code, json.loads(captured.out)

    with Statehouse(node.address, namespace) as client:
        history = History(client, node, rng)
        history.play()
        user = rng.choice(CUSTOMERS)
        marker = history.markers.pop(user)
        before = walk(client)
        # A draft that was merged into the customer's thread is a copy, and goes with that thread.
        others = {x for x in holding(before, *history.markers.values()) if x[1][:6] != "draft/"}

        def is_someone_elses(item):
            agents, key = history.family(item["agent_id"]), item.get("key")
            return any(x[0] in agents and key in (None, x[1]) for x in others)

        decisions = []
        is_careful = rng.random() < 0.75
        while is_careful:
            plan = forget(*decisions, "--dry-run")[1]
            decisions += [f"--keep={item['name']}" for item in plan["shared"]]
            verbs = {
                x["name"]: "keep" if is_someone_elses(x) else "erase" for x in plan["proposed"]
            }
            decisions += [f"--{verb}={name}" for name, verb in verbs.items()]
            is_careful = "erase" in verbs.values()  # Only that can lead to new proposals.
        code, report = forget(*decisions, f"--check={marker}")
        after = walk(client)

        left = {(agent, key) for agent, key, _ in holding(after, marker)}
        said = {(item["agent_id"], item["key"]) for item in report["check"]["findings"]}
        assert not [(agent, key) for agent, key in left if not said & {(agent, key), (agent, "")}]
        assert {agent for agent, _ in said} <= {agent for agent, _ in left}
        assert code == 1 or not left
        assert {place: after.get(place) for place in others} == {x: before[x] for x in others}

        # The plan alone, without the search, accounts for every thread that named the user.
        spared = {item["agent_id"] for item in report["shared"] + report["kept"]}
        # The application's own keys in a LangGraph thread stay only if the report names them.
        undecided = {x["agent_id"] for x in report["proposed"] if x["kind"] == "keys"}
        in_threads = {a for a, key in left if a not in undecided or key.startswith("langgraph/")}
        for thread in {agent for agent in in_threads if user in history.users.get(agent, ())}:
            assert thread in spared
            assert len(set().union(*map(history.users.get, history.family(thread)))) > 1
        # A thread that has the text and never named a user is listed, or else counted.
        plan = forget(*decisions, "--dry-run")[1]
        mentioned = {name for gap in plan["gaps"] for name in gap["names"]}
        mentioned |= {item["name"] for item in plan["proposed"] + plan["kept"]}
        assert {agent for agent, _ in left if agent.startswith("anonymous")} <= mentioned

        if not (left or report["shared"] or report["proposed"]) and report["erased"]:
            assert code == bool(report["gaps"])
            decisions += [f"--accept={gap['kind']}={gap['count']}" for gap in report["gaps"]]
            assert forget(*decisions, f"--check={marker}")[0] == 0
