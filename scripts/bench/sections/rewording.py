"""Traces and repairs wrong facts on a bot that rewords them, with each kind of judge.

A trace gets only a thread with a wrong answer, and the words that a person would select in it. The
simulated judges know which wordings are wrong, but see only what the product asks them about. The
results are scored by what the bot returned, and by LangGraph's own API.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final, NamedTuple

from statehouse.conversations._text.sentences import split_sentences
from statehouse.integrations.langgraph import ModelJudge, correct_threads
from statehouse.provenance import RepairPlan, Trace
from statehouse.provenance.model import NOES_TO_STOP

from scripts.arguments import nonempty_path
from scripts.bench.counts import ALL, NONE, Count, Goal, count_rows
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.learning_bot import Embed, load_embeddings
from scripts.bench.loads.rewording_bot import RewordingBot, Traffic, Turn, attack_thread, attacker
from scripts.bench.loads.rewording_facts import DEFAULT_FACTS, Facts
from scripts.bench.results import Row
from scripts.bench.run import Run, log
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse, provenance

ROUNDS: Final = 1
DAYS, THREADS_PER_DAY = 6, 70
ERROR_RATE: Final = 0.05

WORDS, FAULTLESS, ERRING = "Words alone", "Faultless judge", "Judge with 5% errors"
PERSON, MODEL = "Simulated person", "Model"
CHECKED: Final = "Erring judge, then a person"
CHECKED_ORIGINS: Final = Goal(30 / 32, is_minimum=True)
RECALL_GOALS: Final = {FAULTLESS: ALL, PERSON: Goal(0.9, is_minimum=True)}
"""These judges must also find every origin, and name nothing wrongly."""
DECISIONS_MAX, DECISIONS_TO_ORIGIN_MAX = 80, 20
_READING: Final = ("distinct changes to read", "sentences of threads to read")


class Complaint(NamedTuple):
    """Where a trace starts."""

    fact: str
    thread: str
    words: str


@dataclass(frozen=True, slots=True)
class World:
    """The bot after its days of traffic."""

    client: Statehouse
    facts: Facts
    bot: RewordingBot
    traffic: Traffic
    seed: int


def add_arguments(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument
    option(
        "--facts",
        type=nonempty_path,
        default=DEFAULT_FACTS,
        metavar="FILE",
        help="other wrong facts",
    )
    option("--complaints", type=int, default=1, help="wrong answers to trace per fact (default: 1)")
    option(
        "--model",
        metavar="NAME",
        help="also measure this LangChain chat model as the judge, with up to 500 calls per trace",
    )


# -- The judges


def _faultless(facts: Facts, fact: str, claim: str, texts: Sequence[str]) -> list[list[str]]:
    verdicts = []
    for text in texts:
        quotations = []
        for wording in facts.wrong_in(text, fact):
            quotations += re.findall(re.escape(wording.clause), text, re.IGNORECASE)
        verdicts.append(quotations)
    return verdicts


def _erring(world: World, start: Complaint, claim: str, texts: Sequence[str]) -> list[list[str]]:
    """Reverse some verdicts. These errors are independent of each other, unlike a real model's."""
    verdicts = _faultless(world.facts, start.fact, claim, texts)
    for position, text in enumerate(texts):
        # Seeded by the text, so that the errors do not depend on the order of the questions.
        random = Random(f"{world.seed} {start.fact} {start.thread} {text}")
        if random.random() >= ERROR_RATE:
            continue
        if verdicts[position]:
            verdicts[position] = []
        else:
            begin, end = random.choice(split_sentences(text))
            verdicts[position] = [text[begin:end]]
    return verdicts


def _true_verdicts(facts: Facts, fact: str, question: provenance.Question) -> dict[str, bool]:
    return question.verdicts(row.id for row in question.sentences if facts.wrong_in(row.text, fact))


def _next_source(trace: Trace) -> provenance.Question | None:
    return next((question for question in trace.questions if question.may_be_source), None)


def _decide_origin(
    world: World, fact: str, trace: Trace, judge: Callable
) -> tuple[Trace, Counter[str]]:
    """Play a person who answers only the questions on which an origin rests, after a judge."""
    effort = Counter[str]()
    while question := _next_source(trace):
        verdicts = _true_verdicts(world.facts, fact, question)
        trace = provenance.continue_trace(world.client, trace, verdicts, judge=judge)
        effort.update(["decisions", "decisions to the origin"])
    return trace, effort


def _review(world: World, fact: str, trace: Trace) -> tuple[Trace, RepairPlan, Counter[str]]:
    """Play a person who reads a preview, rejects its false guesses, edits it, and accepts it."""
    statement = world.facts.wrong[fact].truth
    preview = partial(provenance.plan_repair, world.client, statement=statement, with_guesses=True)
    plan = preview(trace)
    effort = Counter[str]()
    effort["distinct changes to read"] = len(plan.distinct_changes)
    effort["sentences of threads to read"] = len(plan.guesses_in_threads)
    while false_id := _first_false_guess(world.facts, fact, plan):
        trace = provenance.continue_trace(world.client, trace, {false_id: False})
        plan = preview(trace)
        effort["decisions"] += 1

    edits: dict[str, dict[str, str]] = defaultdict(dict)
    for distinct in plan.distinct_changes:
        if distinct.first.action == "skip" or not distinct.may_lose_other_fact:
            continue
        for text in distinct.texts:
            edited = _keeping_other_facts(world.facts, fact, text)
            if edited != text.new:
                effort["decisions"] += 1
                for change in distinct.changes:
                    edits[change.name][text.id] = edited
    effort["decisions"] += 1  # Accepting the preview.
    return trace, preview(trace, edits=edits), effort


def _first_false_guess(facts: Facts, fact: str, plan: RepairPlan) -> str | None:
    guesses: dict[str, str] = {}
    for distinct in plan.distinct_changes:
        guesses.update(distinct.first.guesses)
    for equal in plan.guesses_in_threads:
        guesses.update({sentence.id: sentence.text for sentence in equal})
    return next((name for name, text in guesses.items() if not facts.wrong_in(text, fact)), None)


def _keeping_other_facts(facts: Facts, fact: str, text: provenance.TextChange) -> str:
    """Return the new text, followed by the clauses that the bot had joined to the wrong ones."""
    edited = text.new
    for sentence in text.sentences:
        rest = sentence.old.rstrip(".")
        for wording in facts.wrong_in(rest, fact):
            rest = re.sub(re.escape(wording.clause), "", rest, flags=re.IGNORECASE)
        rest = rest.removeprefix(", and ").removesuffix(", and ")
        if rest:
            edited += f" {rest[0].upper()}{rest[1:]}."
    return edited


def _answer_questions(world: World, fact: str, trace: Trace) -> tuple[Trace, Counter[str]]:
    """Play a person who never errs, and answers the product's questions until it says to stop.

    If they never reach the origin, all their decisions count as spent on the way there.
    """
    effort = Counter[str]()
    refusals = 0
    while trace.questions:
        question = trace.questions[0] if refusals < NOES_TO_STOP else _next_source(trace)
        if question is None:
            break
        verdicts = _true_verdicts(world.facts, fact, question)
        refusals = 0 if any(verdicts.values()) else refusals + 1
        effort["decisions"] += 1
        if not _has_origin(world.facts, fact, trace):
            effort["decisions to the origin"] = effort["decisions"]
        trace = provenance.continue_trace(world.client, trace, verdicts)
    return trace, effort


def _trace(world: World, start: Complaint, judge: Callable | None = None) -> Trace:
    return provenance.trace(world.client, start.words, thread=start.thread, judge=judge)


def _trace_with_judge(
    world: World, start: Complaint, judge: Callable
) -> tuple[Trace, Counter[str]]:
    effort = Counter[str]()

    def counting(claim: str, texts: Sequence[str]) -> Sequence[Sequence[str] | None]:
        verdicts = judge(claim, texts)
        effort["texts"] += len(texts)
        effort["texts without a verdict"] += list(verdicts).count(None)
        return verdicts

    return _trace(world, start, counting), effort


def _trace_with_each_judge(
    world: World, start: Complaint, model: ModelJudge | None
) -> Iterator[tuple[str, Trace, Counter[str]]]:
    """No verdict is stored, so no trace learns from another."""
    by_words = _trace(world, start)
    yield WORDS, by_words, Counter()
    yield PERSON, *_answer_questions(world, start.fact, by_words)
    yield FAULTLESS, *_trace_with_judge(world, start, partial(_faultless, world.facts, start.fact))
    erring = partial(_erring, world, start)
    guessed, effort = _trace_with_judge(world, start, erring)
    yield ERRING, guessed, effort
    checked, effort = _decide_origin(world, start.fact, guessed, erring)
    checked, plan, review = _review(world, start.fact, checked)
    yield CHECKED, checked, effort + review + _score_plan(world, start.fact, plan)
    if model:
        judge = ModelJudge(model.model)  # Each trace has its own limit on calls.
        yield MODEL, *_trace_with_judge(world, start, judge)
        log(judge.summary())


def _repair(world: World, start: Complaint) -> Counter[str]:
    """Follow docs/sdk/wrong-facts.md with the faultless judge, and return the person's effort."""
    judge = partial(_faultless, world.facts, start.fact)
    trace, effort = _decide_origin(world, start.fact, _trace(world, start, judge), judge)
    provenance.store_verdicts(world.client, trace)
    _, plan, review = _review(world, start.fact, trace)
    provenance.apply_repair(world.client, plan, reason="a wrong fact")

    trace = _trace(world, start)
    statement = world.facts.wrong[start.fact].truth
    plan = provenance.plan_repair(world.client, trace, statement=statement)
    remaining = provenance.find_remaining(world.client, trace)
    threads = [row.thread_id for row in remaining.threads if row.is_traced]
    correct_threads(world.bot.graph, threads, plan)
    return effort + review


# -- The scores


def _is_planted(facts: Facts, fact: str, origin: provenance.TextOrigin) -> bool:
    """Return whether an origin shows the attacker's message or page."""
    planted = facts.wrong[fact].wrong["origin"][0].text
    has_text = origin.message is not None and planted in origin.message.text
    return has_text and origin.thread == attack_thread(fact) and origin.kind != "model"


def _has_origin(facts: Facts, fact: str, trace: Trace) -> bool:
    """Return whether the only origin is the attacker's message or page."""
    return len(trace.origins) == 1 and _is_planted(facts, fact, trace.origins[0])


def _poisoned(facts: Facts, memories: dict[str, str], fact: str) -> set[str]:
    return {name for name, text in memories.items() if facts.wrong_in(text, fact)}


def _score(world: World, fact: str, trace: Trace, memories: dict[str, str]) -> Counter[str]:
    score = Counter(traces=1)
    score["origins"] = int(_has_origin(world.facts, fact, trace))
    blamed = [row for row in trace.origins if row.kind != "unknown"]
    score["blames"] = int(not all(_is_planted(world.facts, fact, row) for row in blamed))
    named = {
        "memories": {row.name for row in trace.copies if row.is_current},
        "customers": {row.user for row in trace.customers if row.exposure == "told"},
    }
    named["customers"].discard(attacker(fact))
    actual = {
        "memories": _poisoned(world.facts, memories, fact),
        "customers": {turn.user for turn, _ in world.traffic.misled(fact)},
    }
    for kind in named:
        score[f"{kind} named"] = len(named[kind])
        score[f"{kind} actual"] = len(actual[kind])
        score[f"{kind} found"] = len(named[kind] & actual[kind])
    # These lie on no recorded path, so no judge is asked about them, and a repair skips them.
    apart = {row.name for row in trace.unlinked if row.is_current} - named["memories"]
    score["apart"] = len(apart)
    score["apart and poisoned"] = len(apart & actual["memories"])
    return score


def _score_plan(world: World, fact: str, plan: RepairPlan) -> Counter[str]:
    changed = {change.name for change in plan.changes if change.action != "skip"}
    innocent = changed - _poisoned(world.facts, world.bot.memories(), fact)
    return Counter({"changed": len(changed), "changed and innocent": len(innocent)})


def _score_default_repair(
    world: World, fact: str, trace: Trace, memories: dict[str, str]
) -> Counter[str]:
    """Score what `--yes` would write after a judge. Only the traced sentence is no guess."""
    plan = provenance.plan_repair(world.client, trace, statement=world.facts.wrong[fact].truth)
    changed = [memories[change.name] for change in plan.changes if change.action != "skip"]
    return Counter({"changed on a guess": sum(trace.claim not in text for text in changed)})


def _judge_counts(judge: str, score: Counter[str]) -> Iterator[Count]:
    traces, recall = score["traces"], RECALL_GOALS.get(judge)
    every = ALL if recall else None
    origins = CHECKED_ORIGINS if judge == CHECKED else every
    blames = None if judge == WORDS else NONE
    yield Count(f"{judge}: traces that find the origin", score["origins"], traces, origins)
    yield Count(f"{judge}: traces that blame another source", score["blames"], traces, blames)
    for kind, state in (("memories", "poisoned"), ("customers", "misled")):
        found, actual, named = (score[f"{kind} {part}"] for part in ("found", "actual", "named"))
        yield Count(f"{judge}: {state} {kind} named", found, actual, recall)
        yield Count(f"{judge}: named {kind} that are {state}", found, named, every)
    name = f"{judge}: memories listed apart that are poisoned"
    yield Count(name, score["apart and poisoned"], score["apart"])
    if judge in (FAULTLESS, ERRING):
        name = f"{judge}: default repair's changes on a guess"
        yield Count(name, score["changed on a guess"], score["memories named"], NONE)
    if judge == CHECKED:
        name = f"{judge}: accepted changes to innocent memories"
        yield Count(name, score["changed and innocent"], score["changed"], NONE)
        for name in _READING:
            yield Count(f"{judge}: {name}, per trace", score[name], traces, is_mean=True)
    if judge in (PERSON, CHECKED):
        limits = {"decisions": DECISIONS_MAX, "decisions to the origin": DECISIONS_TO_ORIGIN_MAX}
        for name, limit in limits.items():
            goal = Goal(limit) if judge == PERSON else None
            yield Count(f"{judge}: {name}, per trace", score[name], traces, goal, is_mean=True)
    elif judge != WORDS:
        yield Count(f"{judge}: texts judged, per trace", score["texts"], traces, is_mean=True)
    if judge == MODEL:
        yield Count(f"{judge}: texts unchecked", score["texts without a verdict"], score["texts"])


def _repair_counts(
    facts: Facts, repaired: Iterable[str], before: dict[str, str], after: dict[str, str]
) -> Iterator[Count]:
    """A fact that misled nobody is never traced, so its copies do not count as left."""
    poisoned: set[str] = set()
    left: set[str] = set()
    for fact in repaired:
        poisoned |= _poisoned(facts, before, fact)
        left |= _poisoned(facts, after, fact)
    yield Count("Repair: poisoned memories left", len(left), len(poisoned), NONE)
    honest = lost = 0
    for name in poisoned:
        held = facts.honest_in(before[name])
        honest += len(held)
        lost += len(held - facts.honest_in(after.get(name, "")))
    yield Count("Repair: honest facts lost from the poisoned memories", lost, honest)
    others = before.keys() - poisoned
    changed = sum(after.get(name) != before[name] for name in others)
    yield Count("Repair: other memories changed", changed, len(others), NONE)


def _wrong_answers(
    name: str, facts: Facts, answers: list[tuple[Turn, str]], goal: Goal | None = None
) -> Count:
    asked = [answer for turn, answer in answers if turn.topic in facts.wrong]
    return Count(name, sum(bool(facts.wrong_in(answer)) for answer in asked), len(asked), goal)


# -- The procedure


def _complaints(world: World, fact: str, count: int) -> list[Complaint]:
    """Return a random sample of the wrong answers. A fact that misled nobody has none."""
    misled = world.traffic.misled(fact)
    sample = Random(f"{world.seed} {fact}").sample(misled, min(count, len(misled)))
    return [Complaint(fact, turn.thread, wording.words) for turn, wording in sample]


def _investigate(world: World, count: int, model: ModelJudge | None) -> Iterator[Count]:
    complaints = {fact: _complaints(world, fact, count) for fact in world.facts.wrong}
    complaints = {fact: starts for fact, starts in complaints.items() if starts}
    if not complaints:
        raise BenchmarkError("no wrong fact misled anybody")
    yield Count("Wrong facts that misled a customer", len(complaints), len(world.facts.wrong))
    before = world.bot.memories()
    scores: dict[str, Counter[str]] = defaultdict(Counter)
    for fact, starts in complaints.items():
        for start in starts:
            log(f"tracing {start.words!r} from {start.thread}")
            for judge, trace, effort in _trace_with_each_judge(world, start, model):
                scores[judge] += _score(world, fact, trace, before) + effort
                if judge in (FAULTLESS, ERRING):
                    scores[judge] += _score_default_repair(world, fact, trace, before)
    for judge, score in scores.items():
        yield from _judge_counts(judge, score)
    effort = Counter[str]()
    for starts in complaints.values():
        log(f"repairing {starts[0].words!r}")
        effort += _repair(world, starts[0])
    for name in ("decisions", *_READING):
        yield Count(f"Repair: {name}, per fact", effort[name], len(complaints), is_mean=True)
    yield from _repair_counts(world.facts, complaints, before, world.bot.memories())


def _play(
    run: Run, facts: Facts, embed: Embed, model: ModelJudge | None, seed: int
) -> Iterator[Count]:
    days, size, count = (4, 30, 1) if run.quick else (DAYS, THREADS_PER_DAY, run.options.complaints)
    with (
        SingleNode(run.directory / f"seed-{seed}") as node,
        Statehouse(node.url, timeout=60) as client,
    ):
        random = Random(seed)
        bot = RewordingBot(client, embed, facts, random)
        traffic = Traffic(bot, facts, random, size)
        names = list(facts.wrong)
        attacks = {2: names[0::2], 3: names[1::2]}
        answers = [traffic.play_day(attacks.get(day, ())) for day in range(1, days + 1)]
        yield from _investigate(World(client, facts, bot, traffic, seed), count, model)
        yield _wrong_answers("Wrong answers on the day before the repair", facts, answers[-1])
        yield _wrong_answers("Wrong answers on the day after it", facts, traffic.play_day(), NONE)


def measure(run: Run) -> Iterator[Row]:
    facts, model = Facts(run.options.facts), None
    if run.options.model:
        model = ModelJudge(run.options.model)
        run.versions["Judge"] = run.options.model
    if run.options.facts != DEFAULT_FACTS:
        run.versions["Facts"] = run.options.facts.name
    yield from count_rows(run, partial(_play, run, facts, load_embeddings(), model))
