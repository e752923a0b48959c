"""How many past decisions `rerun` repeats per CPU second of the client and one node together."""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from scripts.bench import machine
from scripts.bench.errors import BenchmarkError
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse, Transaction

ROUNDS: Final = 3
KINDS: Final = {
    "get": "get three keys",
    "scan": "also scan ten shared keys",
    "search": "also search a memory that gains a record with each",
}
COUNTS: Final = {"get": 4000, "scan": 2000, "search": 1000}
TARGETS: Final = {"get": 2000, "scan": 1000, "search": 200}
SPARSE_STEP: Final = 20
_POLICIES: Final = 500


def _decide(tx: Transaction, name: str) -> None:
    claim, kind = tx.get(name, "claim"), name.partition("/")[0]
    is_covered = tx.get("policies", claim["policy"])["active"]
    decision = {"paid": is_covered and claim["amount"] <= tx.get("rules", "limit")}
    if kind == "scan":
        decision["tiers"] = len(tx.scan_prefix("rules", "tier/"))
    if kind == "search":
        word = f"word{claim['amount'] % 50}"
        decision["precedents"] = [hit.key for hit in tx.search("memory", word, limit=3)]
        tx.put("memory", name, f"{word} text")
    tx.put(name, "decision", decision)
    tx.append("audit", "log/", name)


def _write_inputs(client: Statehouse, names: Sequence[str]) -> None:
    items = [("rules", "limit", 500), *(("rules", f"tier/{n}", n) for n in range(10))]
    items += [("policies", str(n), {"active": n % 9 > 0}) for n in range(_POLICIES)]
    for n, name in enumerate(names):
        claim = {"amount": n * 7 % 1000, "policy": str(n % _POLICIES), "text": "x" * 200}
        items.append((name, "claim", claim))
    for start in range(0, len(items), 500):
        with client.begin_transaction() as tx:
            for item in items[start : start + 500]:
                tx.put(*item)


def _commit(client: Statehouse, name: str) -> int:
    with client.begin_transaction(run_id=name) as tx:
        _decide(tx, name)
    return tx.commit_ts


def _sample(
    client: Statehouse, node_cpu_s: Callable[[], float], commits: Sequence[int]
) -> dict[str, float]:
    started_s = time.process_time() + node_cpu_s()
    runs = client.rerun(commits, lambda tx, event: _decide(tx, event.metadata.run_id))
    used_s = time.process_time() + node_cpu_s() - started_s
    if differing := [run for run in runs if run.diffs or run.unrecorded]:
        raise BenchmarkError(f"the same code decided differently: {differing[0]}")
    return {"rate": len(runs) / used_s}


def measure(run: Run) -> Iterator[Row]:
    node = run.enter(SingleNode(run.directory / "node"))
    client = run.enter(Statehouse(node.url, credentials=""))
    divisor = 10 if run.quick else 1
    names = {kind: [f"{kind}/{n}" for n in range(COUNTS[kind] // divisor)] for kind in KINDS}
    _write_inputs(client, [name for kind in KINDS for name in names[kind]])
    node_cpu_s = machine.cpu_clock(node.pids)
    for kind, what in KINDS.items():
        log(f"making {len(names[kind]):,} decisions that {what}")
        commits = [_commit(client, name) for name in names[kind]]
        for title, wanted in (("all", commits), (f"every {SPARSE_STEP}th", commits[::SPARSE_STEP])):
            samplers = {STATEHOUSE: partial(_sample, client, node_cpu_s, wanted)}
            samples = run.paired(samplers, at_full_load=True)["rate"]
            name = f"Rerun of {len(commits):,} decisions that {what}: {title}, in CPU time"
            yield Row(name, "/s", samples, Target(TARGETS[kind]), higher_is_better=True)
