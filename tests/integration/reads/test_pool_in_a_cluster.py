"""Each leader's pool gives what plain scans give, beside a writer and for a limited user."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from threading import Event

import pytest
from statehouse.errors import ConflictError
from statehouse.models import Grant

from tests.helpers import members
from tests.helpers.secure_cluster import SecureCluster

AGENTS = ["a/1", "a/10", "a/2", "a/fork", "a/large"]
KEYS = [f"{path}{number}" for path in ("k/", "z/") for number in range(6)]
LARGE_KEYS = [f"k/large/{number:04}" for number in range(5100)]


def value(random):
    return {"n": random.randrange(4), "pad": "x" * random.choice([0] * 9 + [70_000])}


def change(client, random, points):
    agent_id, key, roll = random.choice(AGENTS[:4]), random.choice(KEYS), random.random()
    if roll < 0.4:
        client.put(agent_id, key, value(random), ttl=random.choice([None, 1]))
    elif roll < 0.6:
        client.delete(agent_id, key)
    elif roll < 0.8:
        client.merge("a/fork", "a/1", strategy=random.choice(["source", "target"]))
    else:
        client.rollback(agent_id, random.choice(points))


def write_until(stop, client):
    random = Random(0)
    while not stop.wait(0.02):
        with client.begin_transaction() as transaction:
            transaction.put("a/large", random.choice(LARGE_KEYS), {"n": random.randrange(400)})
            transaction.put("a/10", random.choice(KEYS), value(random))


def compare(admin, limited, at):
    scanned = {agent: admin.scan_prefix(agent, "k/", at=at) for agent in AGENTS}
    rows = [(a, r.key, r.value) for a in AGENTS for r in scanned[a] if r.value["n"] == 1]
    query = {"key_prefix": "k/", "where": {"n": 1}, "at": at}
    for client, readable in ((admin, "a/"), (limited, "a/1")):
        expected = [row for row in rows if row[0].startswith(readable)]
        assert [(r.agent_id, r.key, r.value) for r in client.query("a/", **query)] == expected
        assert client.count("a/", **query) == len(expected)
    for agent_id in ("a/fork", "a/large"):
        dumped = admin.tooling.scan_with_ttls(agent_id, "k/", at=at)
        assert [(r.key, r.value) for r, _ in dumped] == [
            (r.key, r.value) for r in scanned[agent_id]
        ]


@pytest.mark.slow
@pytest.mark.parametrize("pool_mib", [256, 1])
def test_queries_and_dumps_agree_with_scans_on_every_leader(tmp_path, pool_mib):
    random, stop = Random(pool_mib), Event()
    with SecureCluster(tmp_path, flags=["--page-pool-mib", str(pool_mib)]) as cluster:
        cluster.create_user("limited", Grant.on("default/a/1*", "read"))
        with (
            cluster.client(timeout=60) as admin,
            cluster.client("limited", timeout=60) as limited,
            ThreadPoolExecutor(1) as threads,
        ):
            for start in range(0, len(LARGE_KEYS), 1000):
                with admin.begin_transaction() as transaction:
                    for key in LARGE_KEYS[start : start + 1000]:
                        transaction.put("a/large", key, {"n": random.randrange(400)})
            admin.put("a/1", "k/0", value(random))
            admin.fork("a/1", "a/fork")
            points = [admin.head().commit_ts]
            writer = threads.submit(write_until, stop, admin)
            try:
                for node in [*cluster.nodes, cluster.nodes[0]]:
                    members.transfer_leadership(admin, node.name)
                    for _ in range(3):
                        for _ in range(4):
                            with suppress(ConflictError):  # With the writer, or with an expiry.
                                change(admin, random, points)
                        points.append(admin.head().commit_ts)
                        compare(admin, limited, random.choice([points[-1], *points[-3:]]))
                cluster.restart(cluster.nodes[0], "tokens")  # Kills the leader.
                compare(admin, limited, admin.head().commit_ts)
                compare(admin, limited, points[-1])
            finally:
                stop.set()
            writer.result()
