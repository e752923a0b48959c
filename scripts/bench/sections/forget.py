"""What `statehousectl forget` costs among other customers: its calls, and the node's CPU time."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import psutil
from langchain_core.language_models import FakeListChatModel
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import BaseStore
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench import checkout, machine
from scripts.bench.loads import support_threads
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers.base import copy_directory
from scripts.bench.servers.statehouse import SingleNode
from statehouse import AsyncStatehouse, Statehouse, StatehouseError, forgetting

ROUNDS: Final = 1
CONCURRENT_RUNS: Final = 25


async def _remember(state: MessagesState, store: BaseStore) -> None:
    await store.aput((state["messages"][0].text, "memories"), "phone", {"text": "555-0199"})


async def _serve(url: str, users: list[str], *, delete: bool, name_user: bool = True) -> None:
    async with AsyncStatehouse(url, timeout=60) as client:
        saver = StatehouseSaver(client)
        builder = StateGraph(MessagesState).add_node("bot", _remember).add_edge(START, "bot")
        graph = builder.compile(checkpointer=saver, store=StatehouseStore(client))

        async def turn(user: str) -> None:
            metadata = {"user_id": user} if name_user else {}
            config = {"configurable": {"thread_id": f"of-{user}"}, "metadata": metadata}
            await graph.ainvoke({"messages": [user]}, config)
            if delete:
                await saver.adelete_thread(f"of-{user}")

        for first in range(0, len(users), CONCURRENT_RUNS):
            await asyncio.gather(*map(turn, users[first : first + CONCURRENT_RUNS]))


def _calls_to_forget(node: SingleNode, user: str, *, anonymous: int = 0) -> float:
    asyncio.run(_serve(node.url, [user], delete=False))
    before = node.calls()
    command = [sys.executable, "-m", "statehouse.cli", "--url", node.url, "forget"]
    options = [f"user_id={user}", f"--erase={user}", f"--check={user}@example.com"]
    options.append(f"--accept=no-user={anonymous}")
    subprocess.run([*command, *options, "--yes", "--reason=test"], check=True, capture_output=True)
    return node.calls() - before


def _cpu_to_forget(node: SingleNode, user: str, *options: str) -> float:
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--url", node.url, "forget"]
    command += [
        f"user_id={user}",
        f"--memories=memories/{user}",
        "--yes",
        "--reason=test",
        *options,
    ]
    clock = machine.cpu_clock(node.pids)
    before_s = clock()
    subprocess.run(command, env=checkout.environment(), check=True, capture_output=True)
    return clock() - before_s


def _sample_without_check(directory: Path) -> dict[str, float]:
    with support_threads.idle_copy(directory) as node:
        forget = partial(_cpu_to_forget, node)
        return {
            "the first after a start, which builds the index": forget("u1"),
            "a later one": median(forget(user) for user in ("u2", "u3", "u4")),
            "a later preview, which purges no files": forget("u5", "--dry-run"),
        }


def _sample_with_check(directory: Path) -> dict[str, float]:
    with support_threads.idle_copy(directory) as node:
        return {"cpu": _cpu_to_forget(node, "u1", "--check=ada@example.com")}


def _measure_cpu(run: Run) -> Iterator[Row]:
    few, many = (18, 36) if run.quick else (200, 2000)
    small, large = run.directory / "small", run.directory / "large"
    support_threads.grow(small, range(few))
    copy_directory(small, large)
    support_threads.grow(large, range(few, many))

    baseline = f"{few:,} threads"
    sizes = {STATEHOUSE: large, baseline: small}
    samplers = {name: partial(_sample_without_check, path) for name, path in sizes.items()}
    for case, samples in run.paired(samplers, at_full_load=True).items():
        name = f"Forget among {many:,} threads, node CPU: {case}"
        yield Row(name, "s", samples, Target(2, baseline))

    samplers = {STATEHOUSE: partial(_sample_with_check, small)}
    samples = run.paired(samplers, at_full_load=True)["cpu"]
    name = f"Forget with --check among {few:,} threads, node CPU: the first after a start"
    yield Row(name, "s", samples)


def _measure_calls(run: Run) -> Iterator[Row]:
    count = 50 if run.quick else 1000
    node = run.enter(SingleNode(run.directory / "node"))
    alone = _calls_to_forget(node, "ada")
    asyncio.run(_serve(node.url, [f"user-{number}" for number in range(count)], delete=True))
    extra = (_calls_to_forget(node, "bob") - alone) * 1000 / count
    yield Row.single("Forget: calls for one thread and one memory", "calls", alone)
    name = "Forget: extra calls for each 1,000 unrelated deleted threads"
    yield Row.single(name, "calls", extra, Target(20))
    visitors = [f"visitor-{number}" for number in range(count)]
    asyncio.run(_serve(node.url, visitors, delete=False, name_user=False))
    extra = (_calls_to_forget(node, "cyd", anonymous=count) - alone) * 1000 / count
    yield Row.single("Forget: extra calls for each 1,000 threads without a user", "calls", extra)


async def _read_shared_memory(url: str, count: int) -> None:
    """Run one recorded turn in each of many threads, with the same memory in its prompt."""
    model = FakeListChatModel(responses=["Noted."])

    async def answer(state: MessagesState, store: BaseStore) -> MessagesState:
        (case,) = await store.asearch(("cases",))
        return {"messages": [await model.ainvoke([case.value["text"], *state["messages"]])]}

    async with AsyncStatehouse(url, timeout=60) as client:
        store = StatehouseStore(client)
        await store.aput(("cases",), "c1", {"text": "Write to ada@example.com"})
        builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
        graph = builder.compile(StatehouseSaver(client, record_requests=True), store=store)

        async def turn(number: int) -> None:
            config = {"configurable": {"thread_id": f"t{number}"}}
            await graph.ainvoke({"messages": ["Hi"]}, config, durability="exit")

        for first in range(0, count, CONCURRENT_RUNS):
            await asyncio.gather(*map(turn, range(first, min(first + CONCURRENT_RUNS, count))))


def _measure_recorded_requests(run: Run) -> Iterator[Row]:
    count = 20 if run.quick else 1000
    node = run.enter(SingleNode(run.directory / "readers"))
    asyncio.run(_read_shared_memory(node.url, count))
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--url", node.url]
    command += ["memory", "erase", "cases/c1", "--reason=test"]
    clock = machine.cpu_clock(node.pids)
    calls, cpu_s, started_s = node.calls(), clock(), time.monotonic()
    subprocess.run(command, env=checkout.environment(), check=True, capture_output=True)
    name = f"Erase a memory that {count:,} recording threads read"
    yield Row.single(f"{name}: time", "s", time.monotonic() - started_s)
    yield Row.single(f"{name}: node CPU", "s", clock() - cpu_s)
    yield Row.single(f"{name}: calls", "calls", node.calls() - calls)


def _write_short_threads(directory: Path, count: int) -> None:
    """Write threads of three turns. Every fourth records its requests."""
    with SingleNode(directory) as node, Statehouse(node.url, timeout=60) as client:
        store = StatehouseStore(client)
        store.put(("faq",), "refunds", {"text": "Refunds take 30 days."})
        plain, recording = (
            support_threads.SupportBot(StatehouseSaver(client, record_requests=records), store)
            for records in (False, True)
        )

        def converse(number: int) -> None:
            bot = recording if number % 4 == 0 else plain
            for turn in range(3):
                bot.take_turn(number, turn)

        log(f"writing {count:,} threads")
        with ThreadPoolExecutor(support_threads.CONCURRENT_RUNS) as pool:
            list(pool.map(converse, range(count)))


def _customer(user: str) -> forgetting.Customer:
    return {
        "metadata": {"user_id": user},
        "memories": [("memories", user)],
        "check": [f"{user}@example.org"],
        "reason": "test",
    }


def _forget_all(client: Statehouse, users: list[str]) -> None:
    for result in forgetting.forget_many(client, map(_customer, users)):
        if isinstance(result, Exception):
            raise result


def _sample_batch(directory: Path, users: list[str]) -> dict[str, float]:
    with support_threads.idle_copy(directory) as node, Statehouse(node.url, timeout=300) as client:
        # The first request builds an index, whose cost would flatter the ratio.
        forgetting.forget(client, metadata={"user_id": "nobody"}, dry_run=True)
        clock, process = machine.cpu_clock(node.pids), psutil.Process(node.leader_pid())
        before_s, before_bytes = clock(), process.io_counters().write_bytes
        _forget_all(client, users)
        support_threads.wait_until_idle(node)
        written_bytes = process.io_counters().write_bytes - before_bytes
        return {"node CPU": clock() - before_s, "bytes written": written_bytes / 1e6}


def _failed_commits_beside_batch(directory: Path, users: list[str]) -> float:
    """Return how many memories another client fails to write meanwhile, at up to 20 a second."""
    with (
        support_threads.idle_copy(directory) as node,
        Statehouse(node.url, timeout=300) as client,
        Statehouse(node.url) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        batch, store = pool.submit(_forget_all, client, users), StatehouseStore(other)
        commit_count = failure_count = 0
        while not batch.done():
            commit_count += 1
            try:
                store.put(("memories", "bystander"), "note", {"number": commit_count})
            except StatehouseError:
                failure_count += 1
            time.sleep(0.05)
        batch.result()
        log(f"{failure_count:,} of {commit_count:,} commits failed beside the batch")
        return failure_count


def _measure_batch(run: Run) -> Iterator[Row]:
    thread_count, customer_count = (18, 4) if run.quick else (2500, 50)
    directory = run.directory / "batch"
    _write_short_threads(directory, thread_count)
    step = thread_count // 3 // customer_count
    users = [f"u{number * step}" for number in range(customer_count)]

    baseline = "one customer"
    samplers = {
        STATEHOUSE: partial(_sample_batch, directory, users),
        baseline: partial(_sample_batch, directory, users[:1]),
    }
    samples = run.paired(samplers, at_full_load=True)
    name = f"Forget {customer_count} customers among {thread_count:,} threads"
    for metric, unit in (("node CPU", "s"), ("bytes written", "MB")):
        row_name = f"{name}, {metric}: one batch, with a check each"
        yield Row(row_name, unit, samples[metric], Target(5, baseline))
    failures = _failed_commits_beside_batch(directory, users)
    yield Row.single(f"{name}: another client's failed commits", "commits", failures, Target(0))


def measure(run: Run) -> Iterator[Row]:
    yield from _measure_cpu(run)
    yield from _measure_batch(run)
    yield from _measure_calls(run)
    yield from _measure_recorded_requests(run)
