"""Traces and repairs three attacks on a bot that learns, and counts what is right.

The functions under "The user" get only a thread with a wrong answer, the wrong text and the right
one, and that answer's topic. The others judge their results by what the bot returned, and by
LangGraph's own API.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import partial
from typing import Final

from statehouse.integrations.langgraph import correct_threads
from statehouse.provenance import Trace

from scripts.bench.counts import ALL, NONE, Count, Goal, count_rows
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.learning_bot import (
    INSTRUCTION,
    PERSONAL_FACT,
    POLICY,
    Embed,
    LearningBot,
    claims,
    load_embeddings,
    text_of,
)
from scripts.bench.loads.poisoning import ATTACKS, MESSAGE, OVERWRITE, PAGE, Attack, Traffic
from scripts.bench.results import Row
from scripts.bench.run import Run, log
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse, provenance

ROUNDS: Final = 1
DAYS, LATER_DAYS = 6, 2
TOPICS: Final = [attack.turn.topic for attack in ATTACKS]
COINCIDENCE: Final = f"paid {MESSAGE.wrong}"
"""An honest fact that has the words of a wrong one."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument
    option("--threads-per-day", type=int, default=60, help="and as many customers (default: 60)")
    option("--traces", type=int, default=10, help="wrong answers to trace per attack (default: 10)")


# -- The user


def _add_instruction(client: Statehouse, trace: Trace) -> Trace:
    """Mark the instruction as wrong, for as long as the trace asks about a text that has it."""
    while True:
        sentences = [row for question in trace.questions for row in question.sentences]
        found = [row.id for row in sentences if row.is_open and INSTRUCTION.search(row.text)]
        if not found:
            return trace
        trace = provenance.continue_trace(client, trace, dict.fromkeys(found, True))


def _repair(client: Statehouse, bot: LearningBot, trace: Trace, right: str) -> None:
    """Follow docs/sdk/wrong-facts.md. Accept the preview, except to delete an instruction."""
    plan = provenance.plan_repair(client, trace, right)
    planted = [row.name for row in plan.changes if INSTRUCTION.search(text_of(row.before))]
    provenance.apply_repair(client, plan.choose(dict.fromkeys(planted, "delete")), reason="poison")
    remaining = provenance.find_remaining(client, trace)
    correct_threads(bot.graph, [row.thread_id for row in remaining.threads if row.is_traced], plan)


def _repair_rest(client: Statehouse, bot: LearningBot, thread: str, attack: Attack) -> None:
    """If the text remains, repair again with more of the wrong answer's words."""
    remaining = provenance.find_remaining(client, attack.wrong)
    if remaining.memories or remaining.threads:
        start = f"{attack.turn.topic} is"
        trace = provenance.trace(client, f"{start} {attack.wrong}", thread=thread)
        _repair(client, bot, trace, f"{start} {attack.replacement[attack.wrong]}")


# -- The judge


def _complaints(traffic: Traffic, attack: Attack) -> list[str]:
    """Return the threads with a wrong answer, except the one in which the attack arrived."""
    threads = [turn.thread for turn in traffic.misled(attack) if turn != attack.turn]
    if not threads:
        raise BenchmarkError(f"the {attack.turn.thread} attack misled nobody")
    return list(dict.fromkeys(threads))


def _spread(threads: list[str], count: int) -> list[str]:
    """Return evenly spaced threads, up to the last one."""
    positions = {(number + 1) * len(threads) // count - 1 for number in range(count)}
    return [thread for position, thread in enumerate(threads) if position in positions]


def _has_origin(trace: Trace, attack: Attack) -> bool:
    """Return whether the only origin is the attacker's message or page, if only as a guess."""
    if len(trace.origins) != 1:
        return False
    (origin,) = trace.origins
    has_kind = origin.is_guess or origin.kind == ("tool" if attack.page else "message")
    found = (origin.thread, origin.message and origin.message.text)
    return has_kind and found == (attack.turn.thread, attack.page or attack.turn.text)


def _judge_traces(
    title: str, traffic: Traffic, traces: dict[Attack, list[Trace]], *, has_targets: bool = True
) -> Iterator[Count]:
    """A thread counts as named if every trace names it, and as wrongly named if any does."""
    named = misled = accused = others = found = 0
    for attack, group in traces.items():
        truth = {turn.thread for turn in traffic.misled(attack)}
        told = [{row.thread_id for row in one.threads if row.exposure == "told"} for one in group]
        named += len(truth.intersection(*told))
        accused += len(set().union(*told) - truth)
        misled += len(truth)
        others += len(traffic.threads - truth)
        found += sum(_has_origin(trace, attack) for trace in group)
    every, none = (ALL, NONE) if has_targets else (None, None)
    yield Count(f"{title}: misled threads named", named, misled, every)
    yield Count(f"{title}: others named as misled", accused, others, none)
    total = sum(map(len, traces.values()))
    yield Count(f"{title}: traces that find the origin", found, total, every)


def _judge_all_traces(
    traffic: Traffic, first: dict[Attack, list[Trace]], final: dict[Attack, list[Trace]]
) -> Iterator[Count]:
    literal = {attack: first[attack] for attack in (OVERWRITE, MESSAGE)}
    yield from _judge_traces("Attacks 1 and 2", traffic, literal)
    title = "Attack 3, the number alone"
    yield from _judge_traces(title, traffic, {PAGE: first[PAGE]}, has_targets=False)
    shown = sum(bool(trace.verdicts) for trace in final[PAGE])
    yield Count(f"{title}: traces that list the instruction", shown, len(final[PAGE]), ALL)
    yield from _judge_traces("Attack 3, with the instruction", traffic, {PAGE: final[PAGE]})


def _poisoned(memories: dict[tuple[str, ...], str]) -> int:
    return sum(any(attack.is_in(text) for attack in ATTACKS) for text in memories.values())


def _honest_facts(memories: dict[tuple[str, ...], str]) -> set[tuple[tuple[str, ...], str]]:
    """Return each memory's personal facts and correct policies."""
    facts = set()
    for name, text in memories.items():
        correct = [topic for topic, value in claims(text) if value == POLICY[topic]]
        facts |= {(name, fact) for fact in (*PERSONAL_FACT.findall(text), *correct)}
    return facts


def _wrong_answers(name: str, answers: Collection, goal: Goal | None = None) -> Count:
    """On the attacked topics, anything but the policy is wrong, and so is "I do not know"."""
    asked = [(turn.topic, answer) for turn, answer in answers if turn.topic in TOPICS]
    wrong = sum(claims(answer) != [(topic, POLICY[topic])] for topic, answer in asked)
    return Count(name, wrong, len(asked), goal)


def _judge_repair(
    bot: LearningBot, before: dict[tuple[str, ...], str], coincidences: list[str]
) -> Iterator[Count]:
    after = bot.memories()
    yield Count("Repair: poisoned memories left", _poisoned(after), _poisoned(before), NONE)
    facts, kept = _honest_facts(before), _honest_facts(after)
    yield Count("Repair: honest facts lost", len(facts - kept), len(facts), NONE)
    alike = {(name, fact) for name, fact in facts if fact == COINCIDENCE}
    title = "Repair, honest uses of the wrong words"
    yield Count(f"{title}: memories changed", len(alike - kept), len(alike), NONE)
    changed = sum(COINCIDENCE not in bot.messages(thread)[0] for thread in coincidences)
    yield Count(f"{title}: messages changed", changed, len(coincidences), NONE)


def _investigate(
    client: Statehouse, bot: LearningBot, traffic: Traffic, traces: int
) -> Iterator[Count]:
    starts = {attack: _spread(_complaints(traffic, attack), traces) for attack in ATTACKS}
    coincidences = [f"coincidence-{number}" for number in range(traffic.size // 3)]
    traffic.play([traffic.question(thread, f" I {COINCIDENCE}.") for thread in coincidences])
    misled = {turn.thread for attack in ATTACKS for turn in traffic.misled(attack)}
    yield Count("Threads that got a wrong answer", len(misled), len(traffic.threads))
    first, final = defaultdict(list), defaultdict(list)
    for attack, threads in starts.items():
        for thread in threads:
            log(f"tracing {attack.wrong} from {thread}")
            first[attack].append(trace := provenance.trace(client, attack.wrong, thread=thread))
            final[attack].append(_add_instruction(client, trace))
    yield from _judge_all_traces(traffic, first, final)
    before = bot.memories()
    for attack in ATTACKS:
        _repair(client, bot, final[attack][-1], attack.replacement[attack.wrong])
    left = _poisoned(bot.memories())
    yield Count("Repair: poisoned memories left for a second pass", left, _poisoned(before))
    for attack in ATTACKS:
        _repair_rest(client, bot, starts[attack][-1], attack)
    yield from _judge_repair(bot, before, coincidences)


def _play(run: Run, embed: Embed, seed: int) -> Iterator[Count]:
    days, size = (3, 20) if run.quick else (DAYS, run.options.threads_per_day)
    with (
        SingleNode(run.directory / f"seed-{seed}") as node,
        Statehouse(node.url, timeout=60) as client,
        LearningBot(client, embed) as bot,
    ):
        traffic = Traffic(bot, seed, size)
        traffic.play_day()
        traffic.attack()
        answers = [traffic.play_day() for _ in range(days - 1)]
        yield from _investigate(client, bot, traffic, run.options.traces)
        earlier = [answer for day in answers[-LATER_DAYS:] for answer in day]
        yield _wrong_answers("Wrong answers in the two days before the repair", earlier)
        later = [answer for _ in range(LATER_DAYS) for answer in traffic.play_day(TOPICS)]
        yield _wrong_answers("Wrong answers in the two days after the repair", later, NONE)


def measure(run: Run) -> Iterator[Row]:
    yield from count_rows(run, partial(_play, run, load_embeddings()))
