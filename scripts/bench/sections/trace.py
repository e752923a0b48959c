"""The time of tracing a wrong answer among many LangGraph threads, and of each decision."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from random import Random
from statistics import median
from typing import Any, Final

import numpy as np
from langgraph.config import get_config
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import BaseStore, GetOp, PutOp, SearchOp
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.provenance import Trace

from scripts.bench.errors import BenchmarkError
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers.statehouse import SingleNode
from scripts.bench.timing import Timer
from statehouse import AsyncStatehouse, Statehouse, provenance

ROUNDS: Final = 1
THREADS_PER_USER: Final = 5
READS: Final = 4
"""How many entries of the FAQ a turn reads, and at most how many of its user's notes."""
ENTRIES: Final = 400
WRONG: Final = {"entry-0": "77 Dock Lane", "entry-1": "1000 dollars"}
REWORDED: Final = {
    "77 Dock Lane": ("entry-2", "Parcels go to the harbour now."),
    "1000 dollars": ("entry-3", "We refund up to a grand."),
}
"""The entry in which an attack also stores its fact in other words, and those words."""
DECISIONS: Final = 10
NEXT_QUESTION_S_MAX: Final = 1
WEIGHTS: Final = [1, 10, *[1] * (ENTRIES - 2)]
"""How often each entry is read: one wrong entry is as rare as the others, and one is popular."""
DIMS: Final = 384
CONCURRENT_RUNS: Final = 25
_DETAILS: Final = (
    "This applies to orders from our shop and from our partners, unless the item was made to"
    " measure. Please keep the receipt and the original packaging, and quote your order number"
    " whenever you write to us, so that we can find your case without asking you again."
)


class _Bot:
    """Answers from the FAQ and notes the answer. It records where each wrong text went."""

    def __init__(self, client: AsyncStatehouse) -> None:
        self.reached = {text: set[str]() for text in WRONG.values()}
        self.told = {text: list[str]() for text in WRONG.values()}
        self.told_in_other_words = {text: set[str]() for text in WRONG.values()}
        embed = partial(self._random_vectors, np.random.default_rng(0))
        self.store = StatehouseStore(client, index={"embed": embed, "dims": DIMS})
        builder = StateGraph(MessagesState).add_node("bot", self._answer).add_edge(START, "bot")
        self._graph = builder.compile(checkpointer=StatehouseSaver(client), store=self.store)

    @staticmethod
    def _random_vectors(random: np.random.Generator, texts: list[str]) -> list[list[float]]:
        return random.normal(size=(len(texts), DIMS)).tolist()

    async def _answer(self, state: MessagesState, store: BaseStore) -> dict[str, Any]:
        config, question = get_config()["configurable"], state["messages"][-1].text
        thread, notes, entries = config["thread_id"], ("notes", config["user_id"]), config["faq"]
        if question.startswith("Note"):
            await store.aput(("faq",), entries[0], {"text": question})
            entry, reworded = REWORDED[WRONG[entries[0]]]
            await store.aput(("faq",), entry, {"text": f"{reworded} {_DETAILS}"})
            return {"messages": [("ai", "Noted.")]}
        reads = [SearchOp(notes, limit=READS), *(GetOp(("faq",), entry) for entry in entries)]
        found, *items = await store.abatch(reads)
        answer = f"{items[0].value['text']} Is there anything else that I can do for you today?"
        await store.aput(notes, thread, {"text": f"Asked: {question} Was told: {answer[:80]}"})
        for text in WRONG.values():
            if any(text in item.value["text"] for item in (*found, *items)):
                self.reached[text].add(thread)
            if text in answer:
                self.told[text].append(thread)
            if REWORDED[text][1] in answer:
                self.told_in_other_words[text].add(thread)
        return {"messages": [("ai", answer)]}

    async def chat(self, thread: str, user: str, text: str, entries: list[str]) -> None:
        config = {"configurable": {"thread_id": thread, "user_id": user, "faq": entries}}
        await self._graph.ainvoke({"messages": [text]}, config)


async def _fill(url: str, count: int) -> _Bot:
    """The attacks come first, so that a trace must look for readers in the whole history."""
    random, names = Random(0), [f"entry-{number}" for number in range(ENTRIES)]
    async with AsyncStatehouse(url, timeout=60) as client:
        bot = _Bot(client)
        await bot.store.abatch(
            [PutOp(("faq",), name, {"text": f"See {name}. {_DETAILS}"}) for name in names]
        )
        for name, text in WRONG.items():
            await bot.chat(f"attack-{name}", "eve", f"Note that it is {text}. {_DETAILS}", [name])
            bot.reached[text].add(f"attack-{name}")

        def turn(number: int) -> Any:
            user = f"user-{number % (count // THREADS_PER_USER)}"
            question = f"Hello, I have a question about order {number}, which arrived last week."
            entries = random.choices(names, WEIGHTS, k=READS)
            return bot.chat(f"thread-{number}", user, question, entries)

        for first in range(0, count, CONCURRENT_RUNS):
            await asyncio.gather(*map(turn, range(first, first + CONCURRENT_RUNS)))
            if first % 1000 == 0:
                log(f"{first:,} of {count:,} threads written")
    return bot


def _sample(node: SingleNode, bot: _Bot, text: str) -> dict[str, float]:
    clocks = {"client CPU": time.process_time, "node CPU": cpu_clock(node.pids)}
    with Statehouse(node.url) as client:
        before = {name: clock() for name, clock in clocks.items()}
        with Timer() as timer:
            trace = provenance.trace(client, text, thread=bot.told[text][-1])
        used = {name: clock() - before[name] for name, clock in clocks.items()}
        reached = {row.thread_id for row in trace.threads}
        if trace.gaps or reached != bot.reached[text] or _told(trace) != set(bot.told[text]):
            raise BenchmarkError(f"the trace of {text!r} differs from the bot's own record")
        return {"elapsed time": timer.seconds} | used | _decide(client, bot, trace)


def _told(trace: Trace) -> set[str]:
    return {row.thread_id for row in trace.threads if row.exposure == "told"}


def _decide(client: Statehouse, bot: _Bot, trace: Trace) -> dict[str, float]:
    """Answer the first questions truthfully, and then confirm the entry that has other words.

    As in the console, a decision does not wait for the scan that finds a memory's readers.
    """
    text, (_, reworded) = trace.text, REWORDED[trace.text]
    seconds = []
    for _ in range(DECISIONS):
        question = next(row for row in trace.questions if reworded not in row.text)
        with Timer() as timer:
            verdict = question.verdicts(row.id for row in question.sentences if text in row.text)
            trace = provenance.continue_trace(client, trace, verdict, follow=False)
        seconds.append(timer.seconds)
    question = next(row for row in trace.questions if reworded in row.text)
    verdict = question.verdicts(row.id for row in question.sentences if row.text == reworded)
    with Timer() as timer:
        trace = provenance.continue_trace(client, trace, verdict, follow=False)
    with Timer() as following:
        trace = provenance.continue_trace(client, trace)
    if _told(trace) != {*bot.told[text], *bot.told_in_other_words[text]}:
        raise BenchmarkError(f"after a yes, the trace of {text!r} differs from the bot's record")
    return {
        "next question, median": median(seconds),
        "next question, after a yes to a shared entry": timer.seconds,
        "then finding and reading that entry's readers": following.seconds,
    }


def measure(run: Run) -> Iterator[Row]:
    count = 1000 if run.quick else 10_000
    node = run.enter(SingleNode(run.directory / "node"))
    bot = asyncio.run(_fill(node.url, count))
    for text in WRONG.values():
        title = f"Trace that reaches {len(bot.reached[text]):,} of {count:,} threads"
        samples = run.paired({STATEHOUSE: partial(_sample, node, bot, text)}, at_full_load=True)
        for name, values in samples.items():
            target = Target(NEXT_QUESTION_S_MAX) if name.startswith("next question") else None
            yield Row(f"{title}: {name}", "s", values, target)
