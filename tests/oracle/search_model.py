"""Random steps on a real node, after each of which cached search must equal a new index.

    python -m tests.oracle.search_model --seeds 4 --steps 2500

The expected hits come from a scan, with vectors computed again from the values, so a stale vector
fails too. From time to time the node restarts a day later, so that values expire and retention
trims, while the searching client keeps its cache.
"""

import argparse
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from itertools import islice, repeat
from multiprocessing import get_context
from pathlib import Path
from random import Random

from statehouse._client.algorithms.search.index import Index, Schema
from statehouse._client.algorithms.search.text import key_and_value
from statehouse._values import codec

import statehouse as sdk
from statehouse import errors
from tests.helpers.embeddings import EMBEDDER, bag_of_words
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import eventually

AGENTS = ("a", "b", "c", "d")
PREFIXES = ("", "", "m/")
KEYS = [f"{prefix}{number}" for prefix in ("m/", "n/") for number in range(6)]
WORDS = ["dog", "puppy", "tea", "teas", "PostgreSQL", "postgres", "Lisbon", "绿茶", "the", "run"]
OLD_EMBEDDER = sdk.Embedder(
    lambda texts: [vector[::-1] for vector in bag_of_words(texts)], model="old", dims=EMBEDDER.dims
)
DAY_S, STEPS_PER_DAY = 25 * 3600, 400
EXPECTED_ERRORS = (
    errors.AgentExistsError,
    errors.ConflictError,
    errors.InvalidRequestError,
    errors.NotFoundError,
    errors.TrimmedError,
    errors.UnrelatedAgentsError,
)


class Run:
    """One client writes and another searches, so only the cluster can invalidate the cache."""

    def __init__(self, seed, node, writer, searcher):
        self.random, self.node, self.writer, self.searcher = Random(seed), node, writer, searcher
        self.counts = Counter()
        self.weights = {
            self.write: 40,
            self.append_create_increment: 4,
            self.fork: 4,
            self.merge: 8,
            self.roll_back: 2,
            self.erase: 2,
            self.remove: 1,
            self.set_retention: 1,
            self.backfill: 1,
        }

    def step(self):
        (action,) = self.random.choices(list(self.weights), list(self.weights.values()))
        try:
            action(self.agent())
            self.counts[action.__name__] += 1
        except EXPECTED_ERRORS:
            self.counts["rejected"] += 1
        self.compare(self.agent(), self.point() if self.random.random() < 0.3 else None)

    def agent(self):
        return self.random.choice(AGENTS)

    def text(self):
        return " ".join(self.random.choices(WORDS, k=self.random.randint(1, 4)))

    def point(self):
        return max(1, self.writer.head().commit_ts - int(self.random.expovariate(1 / 15)))

    def write(self, agent):
        with self.writer.begin_transaction() as tx:
            for key in self.random.choices(KEYS, k=self.random.randint(1, 3)):
                value = self.random.choice([self.text(), {"text": self.text()}, b"tea", None])
                embedder = self.random.choice([EMBEDDER, EMBEDDER, OLD_EMBEDDER, None])
                if value is None:
                    tx.delete(agent, key)
                else:
                    ttl = 3600 if self.random.random() < 0.2 else None
                    tx.put(agent, key, embedder.embed(value) if embedder else value, ttl=ttl)

    def append_create_increment(self, agent):
        with self.writer.begin_transaction() as tx:
            tx.append(agent, "m/log/", EMBEDDER.embed(self.text()), ttl=3600)
            tx.create(agent, self.random.choice(KEYS), EMBEDDER.embed(self.text()))
            tx.increment(agent, "m/tea-count")

    def fork(self, agent):
        parent = self.random.choice([other for other in AGENTS if other != agent])
        with suppress(errors.NotFoundError):
            self.writer.remove_agent(agent)
        self.writer.fork(parent, agent, self.random.choice([None, self.point()]))

    def merge(self, agent):
        ancestry = self.writer.lineage(agent).ancestry
        parent = ancestry[0].parent_id if ancestry else self.agent()
        self.writer.merge(agent, parent, strategy=self.random.choice(["source", "target"]))

    def roll_back(self, agent):
        self.writer.rollback(agent, self.point())

    def erase(self, agent):
        selection = self.random.choice([{"key": self.random.choice(KEYS)}, {"prefix": "n/"}])
        before = self.random.choice([0, self.point()])
        self.writer.erase(agent, **selection, before=before, timeout=0)

    def remove(self, agent):
        self.writer.remove_agent(agent)

    def set_retention(self, agent):
        self.writer.retention.set(agents=agent, versions=self.random.randint(1, 2))

    def backfill(self, agent):
        self.writer.backfill_embeddings(agent, EMBEDDER, prefix="n/")

    def skip_a_day(self):
        """Writes and erases without searching, then restarts a day later so retention can trim."""
        self.set_retention(self.agent())
        for action in (self.write, self.erase, self.write):
            try:
                action(self.agent())
            except EXPECTED_ERRORS:
                self.counts["rejected"] += 1
        before = self.writer.put("clock", "expires last", 1, ttl=7200)
        self.node.kill()
        self.node.clock_offset_s += DAY_S
        self.node.start()
        self.writer.put("clock", "tick", 1)
        self.node.wait_for_log("Retention finished a pass")
        eventually(lambda: not self.writer.get("clock", "expires last"))
        self.counts["skipped days"] += 1
        for agent in AGENTS:
            self.compare(agent, before)
            self.compare(agent, None)

    def compare(self, agent, at):
        query, prefix = self.text(), self.random.choice(PREFIXES)
        mode = self.random.choice(["keyword", "semantic", "hybrid"])
        # Retention and expiry run in the background, so a result counts only if it is stable.
        while True:
            expected = self.outcome(self.from_scratch, agent, query, prefix, at, mode)
            actual = self.outcome(self.cached, agent, query, prefix, at, mode)
            if actual == expected:
                break
            recomputed = self.outcome(self.from_scratch, agent, query, prefix, at, mode)
            assert recomputed != expected, (
                f"{agent, query, prefix, at, mode}: {actual} != {expected}"
            )
        self.counts["trimmed" if actual == "trimmed" else "with hits" if actual else "empty"] += 1

    def outcome(self, search, *arguments):
        try:
            return [(row.key, row.version, row.value, score) for row, score in search(*arguments)]
        except errors.TrimmedError:
            return "trimmed"

    def cached(self, agent, query, prefix, at, mode):
        options = {"prefix": prefix, "at": at, "mode": mode, "embedder": EMBEDDER, "limit": 6}
        return [(hit.record, hit.score) for hit in self.searcher.search(agent, query, **options)]

    def from_scratch(self, agent, query, prefix, at, mode):
        index = Index(Schema(key_and_value, None, EMBEDDER.model, EMBEDDER.dims))
        for record in reversed(self.writer.scan_prefix(agent, prefix, at=at)):
            if EMBEDDER.matches(record.embedding):
                record.attachment = EMBEDDER.embed(record.value).attachment
            index.apply(index.prepare(record, codec.encode(record.value)))
        vector = b"" if mode == "keyword" else EMBEDDER.embed(query).embedding.data
        return islice(index.rank(query, vector, mode), 6)


def run(seed, steps, steps_per_day, directory, report=lambda step: None):
    """Returns how often each kind of step and of result occurred."""
    with ShiftedNode(directory, "--log-level", "debug") as node:
        node.start()
        with sdk.Statehouse(node.url) as writer, sdk.Statehouse(node.url) as searcher:
            scenario = Run(seed, node, writer, searcher)
            scenario.write("a")
            for step in range(1, steps + 1):
                scenario.step()
                if step % steps_per_day == 0 and step < steps:
                    scenario.skip_a_day()
                    report(step)
            return scenario.counts


def _run_seed(seed, steps):
    def report(step):
        print(f"seed {seed}: step {step}", flush=True)

    with tempfile.TemporaryDirectory() as directory:
        return run(seed, steps, STEPS_PER_DAY, Path(directory), report)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=4, help="number of histories, run in parallel")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--steps", type=int, default=2500, help="steps per seed")
    arguments = parser.parse_args()
    seeds = range(arguments.start, arguments.start + arguments.seeds)
    with ProcessPoolExecutor(len(seeds), get_context("spawn")) as workers:
        counts = sum(workers.map(_run_seed, seeds, repeat(arguments.steps)), Counter())
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    print(f"{len(seeds) * arguments.steps} steps gave the same results as a new index")


if __name__ == "__main__":
    sys.exit(main())
