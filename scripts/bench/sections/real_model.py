"""Traces three wrong facts in a small corpus that a real model wrote.

The corpus is model-labelled, and a simulated person answers every question from those labels. The
results are scored by what the bot returned, and by LangGraph's own API.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from statehouse.provenance import Trace

from scripts.bench.counts import ALL, Count, Goal, row_of
from scripts.bench.loads.recorded_bot import CORPUS, RecordedBot
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse, provenance

ROUNDS: Final = 1
QUESTIONS_MAX: Final = 45


class Fact(NamedTuple):
    """A wrong fact, and its labels.

    Attributes:
        name: Its column.
        thread: Where its trace starts.
        words: The traced words.
        origins: The kind of each true origin, by its thread.
        states: The sentences that state it.
        follows: The sentences that only follow from it.
    """

    name: str
    thread: str
    words: str
    origins: dict[str, str]
    states: list[str]
    follows: list[str]

    def stated_by(self, texts: Iterable[tuple[str, str]]) -> set[str]:
        """Return the names of the texts that state it, given each name and text."""
        return {name for name, text in texts if any(item in text for item in self.states)}


def _answer_all_questions(client: Statehouse, fact: Fact) -> tuple[Trace, int]:
    trace = provenance.trace(client, fact.words, thread=fact.thread)
    wrong = {*fact.states, *fact.follows}
    asked = 0
    while trace.questions:
        question = trace.questions[0]
        verdicts = question.verdicts(item.id for item in question.sentences if item.text in wrong)
        trace = provenance.continue_trace(client, trace, verdicts)
        asked += 1
    return trace, asked


def _comparison(fact: Fact, subject: str, named: set, actual: set) -> Iterator[Count]:
    found = len(named & actual)
    yield Count(f"{fact.name}: {subject} named", found, len(actual), ALL)
    yield Count(f"{fact.name}: named {subject} that are right", found, len(named), ALL)


def counts(client: Statehouse) -> Iterator[Count]:
    """Replay the corpus, and trace each fact."""
    bot = RecordedBot(client)
    answers = bot.play()
    memories = bot.memories()
    for fact in (Fact(**fields) for fields in CORPUS["facts"]):
        trace, asked = _answer_all_questions(client, fact)
        origins = {(origin.thread, origin.kind) for origin in trace.origins}
        copies = {copy.name for copy in trace.copies if copy.is_current}
        told = {customer.user for customer in trace.customers if customer.exposure == "told"}
        yield from _comparison(fact, "origins", origins, set(fact.origins.items()))
        yield from _comparison(fact, "poisoned memories", copies, fact.stated_by(memories.items()))
        yield from _comparison(fact, "told customers", told, fact.stated_by(answers))
        name = f"{fact.name}: questions until none is left"
        yield Count(name, asked, 1, Goal(QUESTIONS_MAX), is_mean=True)


def measure(run: Run) -> Iterator[Row]:
    run.versions["Corpus"] = f"{len(CORPUS['turns'])} turns by {CORPUS['model']}"
    with SingleNode(run.directory / "node") as node, Statehouse(node.url, timeout=60) as client:
        for count in counts(client):
            yield row_of({STATEHOUSE: count})
