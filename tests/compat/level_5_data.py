"""The engine's part of tests/data/level-5: what commit 868b382c wrote, and the queries on it."""

import contextlib
import json
import tarfile
from pathlib import Path

from statehouse import EffectFailedError, TrimmedError
from tests.helpers.waiting import eventually

FIXTURE = Path(__file__).resolve().parents[1] / "data" / "level-5"
AGENTS = (
    *("scout", "scout-east", "scout-west", "desk", "desk-copy", "closed"),
    *("support", "support-copy", "sensor", "billing"),
)
KEYS = ("goal", "steps", "note", "customer/7", "customer/8", "card/1", "reading", "session")

DAY_S = 24 * 3600
TRIMMED = "trimmed"


def unpack(directory):
    """Extracts the data directory `data` and its backup `node.backup`."""
    with tarfile.open(FIXTURE / "node.tar.xz") as archive:
        archive.extractall(directory, filter="data")


def expected(name):
    return json.loads((FIXTURE / f"{name}.json").read_text())


def write_first_day(client):
    """Writes what expires or is trimmed once the clock has advanced."""
    for number in range(6):
        client.put("sensor", "reading", number)
        if number == 2:
            client.label("sensor", "calibrated")
    client.put("sensor", "session", "expires", ttl=3600)
    client.set_retention(agents="sensor", keys="reading", versions=1)


def write_second_day(client):
    eventually(lambda: not client.get_state("sensor", "session").exists)
    eventually(lambda: _or_trimmed(lambda: client.get_state("sensor", "reading", at=1)) == TRIMMED)
    _write_forks(client)
    _write_removals(client)
    _write_erasures(client)
    _write_effects(client)


def _write_forks(client):
    with client.begin_transaction(actor="planner", reason="the user asked", run_id="run-1") as tx:
        tx.write("scout", "goal", {"find": "water"})
        tx.write("scout", "note", b"\x00raw bytes")
        tx.append("scout", "diary/", "a fox")
        tx.increment("scout", "steps", 250)
        tx.label("scout", "start")
    client.transact(lambda tx: tx.write("scout", "route", tx.get("scout", "goal")["find"]))
    client.fork("scout", "scout-east")
    client.put("scout-east", "goal", {"find": "shade"})
    client.delete("scout-east", "note")
    client.fork("scout-east", "scout-west")
    client.increment("scout", "steps", 50)
    client.merge("scout-east", "scout")
    client.put("scout", "goal", {"find": "food"})
    client.put("scout-east", "camp", "east")
    client.revert("scout-west", client.put("scout-west", "goal", "a mistake"))
    client.put("scout-west", "steps", 0)
    client.rollback("scout-west", "start", prefix="steps")
    with client.subscribe("mailer", "scout", start=0) as subscription:
        subscription.ack(next(iter(subscription)))


def _write_removals(client):
    for number in range(3):
        client.put("desk", "note", f"first generation {number}")
    client.put("desk", "goal", "only in the first generation")
    client.fork("desk", "desk-copy")
    client.remove_agent("desk")
    client.put("desk", "note", "second generation")
    client.put("closed", "note", "removed, not erased")
    client.remove_agent("closed")


def _write_erasures(client):
    client.put("support", "customer/7", "555-0199")
    client.put("support", "customer/8", "stays")
    client.put("support", "card/1", "4111 1111")
    client.fork("support", "support-copy")
    client.erase("support", key="customer/7", reason="on request")
    client.erase("support", prefix="card/")
    client.put("support", "card/1", "written after the erasure")


def _write_effects(client):
    def decline():
        raise ValueError("declined")

    def time_out():
        raise TimeoutError

    with client.lease("billing", "printer", holder="worker 1") as lease:
        with client.begin_transaction() as tx:
            tx.require(lease)
            tx.write("billing", "note", "under a lease")
        client.put("billing", "token", list(lease.token))
    client.effect("billing", "run-1", "charge", lambda: {"receipt": 17}, arguments={"cents": 500})
    with contextlib.suppress(ValueError, EffectFailedError):
        client.effect("billing", "run-1", "refund", decline, failures=(ValueError,))
    with contextlib.suppress(TimeoutError):
        client.effect("billing", "run-1", "mail", time_out)


def query_results(client, last):
    """The results of all queries as JSON; `last` is the last commit of the engine's data."""
    results = {agent: _agent_results(client, agent, last) for agent in AGENTS}
    results["cluster"] = {
        "chain hash": client.head(last).chain_hash.hex(),
        "agents": client.list_agents(),
        "rules": [
            [rule.agents, rule.keys, rule.versions] for rule in client.list_retention_rules()
        ],
        "cursors": [[cursor.name, cursor.position] for cursor in client.list_cursors()],
        "unknown effects": [effect.name for effect in client.unknown_effects("billing")],
        "explain": list(client.explain("scout", "route").commits),
    }
    return json.loads(json.dumps(results, default=repr))


def _agent_results(client, agent, last):
    def state(at):
        records = client.scan_prefix(agent, "", at=at, verified=True)
        return {record.key: [record.value, record.version, record.commit_ts] for record in records}

    states = {at: _or_trimmed(lambda at=at: state(at)) for at in range(1, last + 1)}
    lineage = client.lineage(agent)
    return {
        "states": {at: state for at, state in states.items() if state != states.get(at - 1)},
        "history": {
            key: [[v.version, v.commit_ts, v.value, v.erased, v.trimmed] for v in versions]
            for key in KEYS
            if (versions := list(client.history(agent, key)))
        },
        "events": [
            [event.commit_ts, event.metadata.reason, event.hash.hex()[:16]]
            + [
                [op.key, op.version, op.value, op.erased]
                for op in event.operations
                if not op.system_change
            ]
            for event in client.replay(agent)
        ],
        "labels": {label.name: label.commit_ts for label in client.list_labels(agent)},
        "ancestry": [[fork.parent_id, fork.commit_ts] for fork in lineage.ancestry],
        "forks": [fork.agent_id for fork in lineage.forks],
    }


def _or_trimmed(read):
    try:
        return read()
    except TrimmedError:
        return TRIMMED
