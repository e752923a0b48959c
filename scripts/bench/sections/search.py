"""Benchmarks search: recall on LoCoMo, and time and memory against a full scan.

`--locomo` is `data/locomo10.json` of github.com/snap-research/locomo, or a directory with one file
per conversation. Each turn is one memory. `--embeddings` names a cache of all-MiniLM-L6-v2 vectors;
computing missing ones requires `sentence-transformers`.
"""

import argparse
import json
import re
import statistics
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import cycle, islice
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
from statehouse.testing import Server

from scripts.arguments import nonempty_path
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.timing import elapsed_ms, percentile
from statehouse import Embedder, Statehouse

MODEL, DIMS = "sentence-transformers/all-MiniLM-L6-v2", 384
ADVERSARIAL = 5
"""The category of questions that the conversation does not answer."""
TUNING_CONVERSATIONS = 5
SEARCHES_PER_ROUND = 20


class Conversation(NamedTuple):
    name: str
    turns: dict[str, str]
    questions: list[tuple[str, set[str]]]
    """The questions, each with the ids of the turns that answer it."""


def load(path: Path) -> list[Conversation]:
    if path.is_dir():
        samples = {file.stem: json.loads(file.read_text()) for file in path.glob("*.json")}
    else:
        samples = {sample["sample_id"]: sample for sample in json.loads(path.read_text())}
    return [conversation_of(name, sample) for name, sample in sorted(samples.items())]


def conversation_of(name: str, sample: dict[str, Any]) -> Conversation:
    turns = {
        turn["dia_id"]: f"{turn['speaker']}: {turn['text']} {turn.get('blip_caption', '')}".strip()
        for field, session in sample.get("conversation", sample).items()
        if re.fullmatch(r"session_\d+", field)
        for turn in session
    }
    questions = [
        (item["question"], evidence)
        for item in sample["qa"]
        if item.get("category") != ADVERSARIAL
        and (evidence := turns.keys() & re.findall(r"D\d+:\d+", str(item.get("evidence"))))
    ]
    return Conversation(name, turns, questions)


def cached_model(conversations: list[Conversation], cache: Path) -> Embedder:
    texts = {text for item in conversations for text in item.turns.values()}
    texts |= {question for item in conversations for question, _ in item.questions}
    vectors = {}
    if cache.exists():
        with np.load(cache) as archive:
            vectors = dict(zip(archive["texts"].tolist(), archive["vectors"], strict=True))
    if missing := sorted(texts - vectors.keys()):
        from sentence_transformers import SentenceTransformer

        new_vectors = SentenceTransformer(MODEL).encode(missing, show_progress_bar=True)
        vectors |= dict(zip(missing, new_vectors, strict=True))
        with cache.open("wb") as file:
            np.savez(file, texts=list(vectors), vectors=list(vectors.values()))
    return Embedder(lambda texts: [vectors[text] for text in texts], model=MODEL, dims=DIMS)


def fill(
    client: Statehouse, agent: str, items: Iterable[tuple[str, str]], embedder: Embedder | None
) -> None:
    remaining = iter(items)
    while batch := dict(islice(remaining, 500)):
        values = embedder.embed_many(batch.values()) if embedder else batch.values()
        with client.begin_transaction() as tx:
            for key, value in zip(batch, values, strict=True):
                tx.put(agent, key, value)


def recall_rows(url: str, conversations: list[Conversation], cache: Path | None) -> Iterator[Row]:
    embedder = cache and cached_model(conversations, cache)
    with Statehouse(url, timeout=600) as client:
        for name, turns, _ in conversations:
            fill(client, name, turns.items(), embedder)
        for mode in ("keyword", "semantic", "hybrid") if embedder else ("keyword",):
            tuning, held_out = [], []
            for position, (name, _, questions) in enumerate(conversations):
                recalls = tuning if position < TUNING_CONVERSATIONS else held_out
                for question, evidence in questions:
                    hits = client.search(name, question, embedder=embedder, mode=mode)
                    recalls.append(len(evidence & {hit.key for hit in hits}) / len(evidence))
            parts = {"tuning": tuning, "held-out": held_out, "all": tuning + held_out}
            for part, recalls in parts.items():
                name = f"Recall@10, {mode}, {part} questions ({len(recalls):,})"
                yield Row(name, "", {STATEHOUSE: [statistics.mean(recalls)]}, higher_is_better=True)


def random_model() -> Embedder:
    """Return random vectors: a search costs the same, and no model time is measured."""
    random = np.random.default_rng(0)
    return Embedder(lambda texts: random.normal(size=(len(texts), DIMS)), model="random", dims=DIMS)


def search_costs(
    url: str, agent: str, is_hybrid: bool, questions: list[str], rounds: int
) -> list[Row]:
    """Runs in a new process, so that its memory growth is due only to the index."""
    embedder, process = random_model() if is_hybrid else None, psutil.Process()
    with Statehouse(url, timeout=600) as client:
        client.search("empty", "warm up", embedder=embedder)
        before_bytes = process.memory_info().rss
        first_ms = elapsed_ms(client.search, agent, questions[0], embedder=embedder)
        growth_mib = (process.memory_info().rss - before_bytes) / 2**20
        cache_mib = client._session.search_cache.size_bytes / 2**20
        scans_ms, repeated_ms, after_write_ms, question_cycle = [], [], [], cycle(questions)
        search = partial(elapsed_ms, client.search, agent, embedder=embedder)
        for _ in range(rounds):
            scans_ms.append(elapsed_ms(client.scan_prefix, agent, ""))
            round_questions = list(islice(question_cycle, SEARCHES_PER_ROUND))
            repeated_ms.append(percentile(list(map(search, round_questions)), 0.5))
            latencies_ms = []
            for question in round_questions:
                client.put(agent, "latest", question)
                latencies_ms.append(search(question))
            after_write_ms.append(percentile(latencies_ms, 0.5))
    return [
        Row.single(f"{agent}: first search", "ms", first_ms),
        Row.single(f"{agent}: size of the cache", "MiB", cache_mib),
        Row.single(f"{agent}: growth of the process", "MiB", growth_mib),
        Row(f"{agent}: repeated search", "ms", {STATEHOUSE: repeated_ms, "Full scan": scans_ms}),
        Row(
            f"{agent}: search after a write",
            "ms",
            {STATEHOUSE: after_write_ms, "Full scan": scans_ms},
        ),
    ]


def cost_rows(run: Run, url: str, conversations: list[Conversation]) -> Iterator[Row]:
    texts = [text for item in conversations for text in item.turns.values()]
    questions = [question for item in conversations for question, _ in item.questions][::15]
    for size in run.options.memories:
        for mode in ("keyword", "hybrid"):
            agent, is_hybrid = f"{mode}-{size}", mode == "hybrid"
            items = zip((f"{number:07}" for number in range(size)), cycle(texts))
            with Statehouse(url, timeout=600) as client:
                fill(client, agent, items, random_model() if is_hybrid else None)
            with ProcessPoolExecutor(1, get_context("spawn")) as worker:
                rows = worker.submit(search_costs, url, agent, is_hybrid, questions, run.rounds)
                yield from rows.result()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument
    option("--locomo", type=nonempty_path, required=True, help="path of the LoCoMo data set")
    option(
        "--embeddings",
        type=nonempty_path,
        help="embedding cache; without it, only keyword search is measured",
    )
    option(
        "--memories",
        type=int,
        nargs="*",
        default=[10_000, 100_000],
        help="numbers of memories to benchmark",
    )


def measure(run: Run) -> Iterator[Row]:
    conversations = load(run.options.locomo)
    url = run.enter(Server()).url
    yield from recall_rows(url, conversations, run.options.embeddings)
    yield from cost_rows(run, url, conversations)
