"""Random graphs whose saves lag behind can be continued from every checkpoint, as on PostgreSQL.

`TEST_SEED=N scripts/conformance lagging_saves` runs twenty graphs from that seed on.
"""

import asyncio
import logging
import sys
from collections import Counter
from importlib.metadata import version
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.types import Command
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import Statehouse
from tests.frameworks.langgraph.oldest_support import OLDEST, run_with
from tests.frameworks.langgraph.saver.lagging.schedule import Schedule, Scheduled
from tests.frameworks.support.databases import create_database
from tests.frameworks.support.random_graphs import first_input, random_graph
from tests.frameworks.support.release_support import encrypting
from tests.helpers.seeds import seeds_of

# Each save that is held back occupies a thread of the run.
THREAD = {"configurable": {"thread_id": "t"}, "max_concurrency": 100}


class Ours(Scheduled, StatehouseSaver):
    pass


class InlinePostgresSaver(PostgresSaver):
    async def aget_tuple(self, config):
        return self.get_tuple(config)

    async def alist(self, config, **options):
        for saved in list(self.list(config, **options)):
            yield saved

    async def aput(self, *arguments):
        return PostgresSaver.put(self, *arguments)

    async def aput_writes(self, *arguments, task_path=""):
        self.put_writes(*arguments[:3], *arguments[3:] or [task_path])


class Theirs(Scheduled, InlinePostgresSaver):
    skipped = frozenset()
    """The nodes of the joins that we have reported as skipped."""

    def get_tuple(self, config):
        """PostgresSaver too can store a join as complete too early, if a step has just added to it.

        It then skips that join. We must continue from what the join really was, or say so.
        """
        saved = super().get_tuple(config)
        values = saved.checkpoint["channel_values"] if saved else {}
        true_values = saved and self.schedule.true_values.get(saved.checkpoint["id"])
        for name, value in values.items():
            is_complete = name.startswith("join:") and value == set(name.split(":")[1].split("+"))
            if is_complete and true_values and name.split(":")[2] not in self.skipped:
                values[name] = set(true_values[name])
        return saved


class Side:
    """One thread of a random graph on one kind of saver."""

    def __init__(self, seed, new_saver):
        self.schedule, self._seed, self._new_saver = Schedule(seed), seed, new_saver
        self._builder = random_graph(seed, self.schedule)
        self.restart()

    def restart(self):
        self.saver = self._new_saver()
        self.saver.schedule = self.schedule
        self.graph = self._builder.compile(self.saver)

    def invoke(self, request, config=THREAD, **options):
        if self._seed % 2:
            return asyncio.run(self.graph.ainvoke(request, config, **options))
        return self.graph.invoke(request, config, **options)

    def chat(self):
        """Run three turns. A question may stay unanswered, and a worker may be replaced.

        Returns the stored state and the result of each run that came to its end.
        """
        rng, ends = Random(self._seed), []
        for turn in (1, 2, 3):
            request = first_input(turn) if turn == 1 else {"turn": turn}
            while request:
                durability = rng.choice([None, None, None, "async", "sync", "exit"])
                with self.schedule.holding_saves():
                    result = self.invoke(request, durability=durability)
                request = answers_to(result)
                if request is None:
                    ends.append((self.graph.get_state(THREAD).values, result))
                elif rng.random() < 0.2:
                    break
                if rng.random() < 0.3:
                    self.restart()
        return ends

    def checkpoints(self):
        """Return all checkpoints, by their subgraph, the step that called it, and their own."""
        listed = list(self.saver.list({"configurable": {"thread_id": "t"}}))
        steps = {saved.checkpoint["id"]: saved.metadata["step"] for saved in listed}
        return {
            (
                saved.config["configurable"]["checkpoint_ns"].partition(":")[0],
                *[steps.get(parent, -2) for parent in saved.metadata["parents"].values()],
                saved.metadata["step"],
            ): saved
            for saved in listed
        }

    def replay(self, saved):
        """Run from a checkpoint to the end. Return the nodes that ran, and the state."""
        self.restart()
        self.schedule.nodes.clear()
        place = dict(saved.config["configurable"])
        if place["checkpoint_ns"]:
            own = {place["checkpoint_ns"]: place["checkpoint_id"]}
            place["checkpoint_map"] = saved.metadata["parents"] | own
        result = self.invoke(None, THREAD | {"configurable": place}, durability="sync")
        while answers := answers_to(result):
            result = self.invoke(answers, durability="sync")
        return Counter(self.schedule.nodes), without_notes(result)


def answers_to(result):
    questions = result.get("__interrupt__")
    return Command(resume={question.id: "yes" for question in questions}) if questions else None


def without_notes(values):
    """PostgresSaver drops the edits that a node does not return."""
    return {name: value for name, value in values.items() if name != "notes"}


def check_graph(client, postgres_url, seed):
    rng = Random(seed)
    options = rng.choice([{}, {}, {"cache_bytes": 0}, {"serde": encrypting(1)}])
    with PostgresSaver.from_conn_string(postgres_url) as postgres:
        postgres.setup()
        ours = Side(seed, lambda: Ours(client, **options))
        theirs = Side(seed, lambda: Theirs(postgres.conn))
        for stored_state, result in ours.chat():
            assert stored_state == result  # With the edits that were not returned.
        theirs.chat()
        stored, expected = ours.checkpoints(), theirs.checkpoints()
        assert stored.keys() == expected.keys()
        for place, saved in stored.items():
            values = saved.checkpoint["channel_values"]
            their_values = expected[place].checkpoint["channel_values"]
            assert without_notes(values) == without_notes(their_values), place
            check_notes(saved, their_values, ours.schedule)
        for place in sorted(stored):
            is_reachable = -2 not in place  # Under "exit", the calling checkpoint may be unsaved.
            if is_reachable:
                check_replay(ours, stored[place], theirs, expected[place])


def check_replay(ours, our_checkpoint, theirs, their_checkpoint):
    with patch.object(logging.getLogger("statehouse"), "warning") as warn:
        result = ours.replay(our_checkpoint)
    skipped = {call.args[2] for call in warn.call_args_list if "skips it" in call.args[3]}
    with patch.object(Theirs, "skipped", skipped):
        assert result == theirs.replay(their_checkpoint)


def check_notes(saved, their_values, schedule):
    """They have no edit of a later step, unless PostgreSQL's have it too."""
    notes = saved.checkpoint["channel_values"].get("notes", {})
    true_notes = schedule.true_values[saved.checkpoint["id"]].get("notes", {})
    assert Counter(notes) <= Counter(true_notes) | Counter(their_values.get("notes", {}))


@pytest.fixture
def blocking_stacks():
    """Replaces the search for blocking calls, because PostgresSaver makes them on purpose."""


@pytest.mark.parametrize("seed", seeds_of("test_lagging_saves", fresh=20))
def test_every_checkpoint_continues_as_on_postgresql(statehouse, postgres_database, seed):
    check_graph(statehouse, postgres_database, seed)


@pytest.mark.slow
def test_every_checkpoint_continues_on_the_oldest_langgraph(tmp_path, postgres):
    seeds = seeds_of("test_lagging_saves", fresh=5)
    versions = {"langgraph": OLDEST["langgraph"]}
    result = run_with(versions, __file__, tmp_path, postgres, *map(str, seeds))
    assert result.returncode == 0, result.stdout + result.stderr


def main(directory, postgres, *seeds):
    assert version("langgraph") == OLDEST["langgraph"]
    for seed in seeds:
        with Statehouse(Path(directory, "data"), namespace=f"seed-{seed}") as client:
            check_graph(client, create_database(postgres), int(seed))


if __name__ == "__main__":
    main(*sys.argv[1:])
