"""What is measured on every history, in this order: reads, commits, and background steps.

A scenario's name starts with the method, operation, precondition or background job that it covers.
"""

import asyncio
from hashlib import sha256
from itertools import product

from statehouse_server.core import large_values
from statehouse_server.core.keys import agent_key
from statehouse_server.core.model import Kind
from statehouse_server.node import uploads
from statehouse_server.node.agent_verifier import AgentVerifier

from tests.bounded_work.histories import EARLY, HOUR_US, VALUE, many_keys
from tests.helpers.served_node import CallError
from tests.oracle.writing import START_US, client_id

NAMESPACE = {"namespace": "default"}
AGENT = NAMESPACE | {"agent_id": "a"}
AT_EARLY = {"commit_ts": EARLY}
ADA = [{"name": "user_id", "value": "ada"}]
NEAREST = {"vector": b"\1\0", "limit": 3}
REFUSALS = ("REASON_CONFLICT", "REASON_TRIMMED", "REASON_OP_ID_EXPIRED")
"""The errors that the age of a store may cause. Any other means that a scenario is wrong."""

UNMET = ['["absent","$contains",[1]]']
SELECTIONS = {
    "by name": {"conditions": UNMET, "limit": 3},
    "of the newest": {"newest": True, "limit": 3},
    "of rare items": {"newest": True, "only_items": True, "conditions": UNMET, "limit": 3},
    "by a field": {"by_field": {"field": "field", "descending": True}, "limit": 3},
    "by vectors": {"nearest": NEAREST, "limit": 3},
    "by keywords": {"keywords": "field many", "limit": 3},
    "of paths": {"delimiter": "/", "limit": 1000},
    "counted": {"count": True},
}
SKIMS = {
    "in reverse": ({"page": {"reverse": True}}, {"members": ["field"]}),
    "by a text": ({}, {"containing": [b"absent"]}),
    "early": ({"page": {"reverse": True}, "at": AT_EARLY}, {}),
}
SELECTED_SCOPES = {
    "in the agent": AGENT,
    "in the fork": NAMESPACE | {"agent_id": "fork"},
    "across agents": NAMESPACE,
    "across agents early": NAMESPACE | {"at": AT_EARLY},
}

READS_OF_AN_AGENT = {
    "state.Get": {"key": "k"},
    "state.Get by version": {"key": "k", "version": 1},
    "state.Get verified": {"key": "k", "verified": {}},
    "state.GetMany": {"keys": ["k", "absent"], "with_ttl": True},
    "state.ListKeys": {},
    "state.ListKeys early": {"at": AT_EARLY},
    "state.ListKeys reversed": {"page": {"reverse": True}, "delimiter": "/"},
    "state.Scan verified": {"verified": {}},
    "state.Scan with TTLs": {"with_ttl": True},
    "state.Scan packed": {"with_ttl": True, "packed": True},
    "state.Scan recent": {"recent": True, "page": {"limit": 3}},
    "state.GetAttributes": {},
    "state.ListAttributeHistory by name": {},
    "state.FindMemories by address": {},
    "state.Replay": {"with_before": True, "with_reads": True, "preview_bytes": 8},
    "state.Replay abridged": {"with_before": True, "last": 60, "operations_max": 8},
    "state.Replay by prefix": {"prefix": "k", "last": 2, "with_proof": True},
    "history.Versions": {"key": "k"},
    "history.Versions beyond the last": {"key": "k", "after_version": 10**9},
    "history.Blame": {"fields": True},
    "history.Blame of a key": {"key": "k", "fields": True, "versions_max": 1000},
    "history.Explain": {"key": "k"},
    "history.Diff": {"a": AT_EARLY, "other_agent_id": "a"},
    "history.Diff within an agent": {"a": AT_EARLY},
    "history.Diff with TTLs": {"a": AT_EARLY, "with_ttls": True},
    "history.ListLabels": {},
    "history.ListOwnerships": {},
    "history.Lineage": {},
    "history.Lineage without forks": {"without_forks": True},
    "history.Activity": {"columns": 4},
    "history.RecentRuns by agent": {},
    "history.PreviewErasure": {},
    "history.Verify by agent": {},
}
"""These run on the agent and on its fork."""

OTHER_READS = {
    "state.GetIdempotencyKey": {"idempotency_key": NAMESPACE | {"key": "k"}},
    "state.ReadMany": {"queries": [AGENT | {"key": "k"}, AGENT | {"prefix": "many/"}]},
    "state.ReadMany as then": {
        "queries": [AGENT | {"prefix": "", "at": AT_EARLY, "as_then": True}]
    },
    "state.ListAgents": NAMESPACE,
    "state.ListAgents live": NAMESPACE | {"live": True},
    "state.ListAgents removed": NAMESPACE | {"removed": True},
    "state.FindAgents": NAMESPACE | {"where": ADA, "having": ["absent"]},
    "state.FindAgents counted": NAMESPACE | {"count_only": True},
    "state.FindText": NAMESPACE | {"texts": ["absent"]},
    "state.FindText in history": NAMESPACE | {"texts": ["field"], "history": True, "commits": True},
    "state.FindText in threads": NAMESPACE | {"texts": ["absent"], "agents": {}},
    "state.ListAttributeHistory": NAMESPACE | {"where": ADA},
    "state.ListAttributeHistory deleted": NAMESPACE | {"deleted_before_us": 2**62},
    "state.ListAttributeHistory without": NAMESPACE | {"without": ["absent"]},
    "state.FindMemories": NAMESPACE | {"names": ["ada"], "threads": ["a"]},
    "state.FindMemories unattributed": NAMESPACE | {"unattributed": True},
    "state.ListNamespaces": {},
    "state.ListLeases": NAMESPACE,
    "state.WaitForLease": AGENT | {"name": "free", "wait_ms": 1},
    "state.Replay of the reader": NAMESPACE | {"agent_id": "reader", "with_reads": True},
    "state.Replay of an empty namespace": {"namespace": "empty"},
    "state.Replay by agent prefix": NAMESPACE | {"agent_prefix": "absent"},
    "state.Replay by run": NAMESPACE | {"run_id": "run", "prefix": "absent"},
    "state.Replay by cause": NAMESPACE | {"caused_by": EARLY},
    "state.Replay of listed commits": {"commits": list(range(1, 1025))},
    "state.Replay of proofs": {"proof_only": True},
    "history.Resolve": AGENT | {"at": {"label": "end"}},
    "history.Resolve by time": AGENT | {"at": {"time_us": START_US + 6}},
    "history.Explain of a listing": NAMESPACE | {"agent_id": "reader", "key": "out"},
    "history.GetCursor": NAMESPACE | {"name": "cursor-1"},
    "history.ListCursors": NAMESPACE,
    "history.RecentAgents": NAMESPACE,
    "history.RecentAgents grouped": NAMESPACE | {"delimiter": "/"},
    "history.IdleAgents": NAMESPACE | {"agent_ids": ["a"], "since": {"time_us": START_US}},
    "history.RecentRuns": NAMESPACE,
    "history.ListRules": NAMESPACE,
    "history.PreviewRule": NAMESPACE | {"rule": {"versions": 1}},
    "history.PreviewRule names": NAMESPACE
    | {"rule": {"key_prefix": "many", "versions": 1, "whole_names": True}, "names_only": True},
    "history.ListErasures": {},
    "history.ListErasures with policy changes": {"with_policy_changes": True},
    "history.Verify": {},
    "history.Verify the tail": {"after": EARLY},
    "access.ListAccess": {},
    "access.CheckAccess": AGENT | {"verb": "read"},
    "access.ReplayAccess": {},
    "cluster.Status": {},
    "cluster.GetLoad": {},
    "cluster.RecordThreadExpiry": NAMESPACE,
    "v1.GetState": AGENT | {"key": "k"},
    "v1.GetStateAtVersion": AGENT | {"key": "k", "version": 10**9},
    "v1.ListKeys": AGENT,
    "v1.ScanPrefix": AGENT | {"prefix": "many/"},
    "v1.Replay": AGENT | {"agent_id": "reader"},
}


def put(key, value=VALUE, **fields):
    return AGENT | {"key": key, "value": {"json": value}} | fields


def change(agent_id="a", namespace="default", **kind):
    return {"namespace": namespace, "agent_id": agent_id, "system_change": kind}


OPERATIONS = {
    "ACTION_WRITE": put("k", ttl_us=HOUR_US),
    "ACTION_WRITE to the fork": put("k", agent_id="fork"),
    "ACTION_TOUCH": AGENT | {"key": "k", "action": "ACTION_TOUCH"},
    "ACTION_ATTACH": put("k", action="ACTION_ATTACH")
    | {"value": {"json": VALUE, "attachment": b"x"}},
    "ACTION_APPEND": put("many/", action="ACTION_APPEND"),
    "ACTION_ADD": put("sum", b"1", action="ACTION_ADD"),
    "ACTION_CREATE": put("k", action="ACTION_CREATE"),
    "change.fork": change("second-fork", fork={"parent_id": "a", "commit_ts": 2}),
    "change.label": change(label={"name": "new", "commit_ts": 2}),
    "change.cursor": change("", cursor={"name": "new", "position": 1, "agent_id": "reader"}),
    "change.ownership": change(ownership={"name": "new", "keys": ["owned"]}),
    "change.update_attributes": change(update_attributes={"add": ADA}),
    "change.user": change("", "", user={"name": "root", "roles": ["admin"]}),
    "change.role": change("", "", role={"name": "unused", "deleted": True}),
    "change.revocation": change("", "", revocation={"serial": "c0ffee"}),
}

CONDITIONS = {
    "precondition.version": {"preconditions": [AGENT | {"key": "k", "version": 1}]},
    "precondition.absent": {"preconditions": [AGENT | {"key": "absent", "absent": True}]},
    "precondition.unchanged_since": {"preconditions": [AGENT | {"key": "k", "unchanged_since": 1}]},
    "precondition.unchanged_since of an agent": {"preconditions": [AGENT | {"unchanged_since": 1}]},
    "state.Commit with a range": {"ranges": [AGENT | {"prefix": "absent/"} | AT_EARLY]},
    "state.Commit with a range of the fork": {"ranges": [AGENT | {"agent_id": "fork"} | AT_EARLY]},
    "state.Commit with an idempotency key": {"idempotency_key": NAMESPACE | {"key": "k"}},
    "state.Commit out of order": {"op_id": {"client_id": client_id(1), "sequence": 1}},
}


class Scenarios:
    """Runs all scenarios on one node. `work` gets the longest stretch of each.

    The node's background `jobs` have not been started. Each runs only while it is measured.
    """

    def __init__(self, served, history, size, jobs, meter):
        self.work = {}
        self._served = served
        self._history = history
        self._store = history.store
        self._size = size
        self._jobs = jobs
        self._meter = meter
        self._sequence = 0

    async def run(self):
        await self._reads()
        await self._selections()
        await self._commits()
        await self._v1_transaction()
        await self._uploads()
        await self._background_steps()

    async def _measure(self, name, awaitable):
        await asyncio.sleep(0)
        self._meter.longest = 0
        result = None
        try:
            result = await awaitable
        except CallError as error:
            if error.reason not in REFUSALS:
                raise
        await asyncio.sleep(0)
        self.work[name] = self._meter.longest
        return result

    async def _call(self, name, /, **fields):
        service, method = name.split()[0].split(".")
        return await self._measure(name, self._served.call(service, method, timeout=None, **fields))

    async def _commit(self, *operations, **fields):
        self._sequence += 1
        op_id = {
            "client_id": client_id(2),
            "sequence": self._sequence,
            "born_at": self._history.last,
        }
        fields.setdefault("op_id", op_id)
        return await self._served.call("state", "Commit", operations=operations, **fields)

    async def _reads(self):
        for name, fields in READS_OF_AN_AGENT.items():
            await self._call(name, **AGENT, **fields)
            await self._call(f"{name} of the fork", **NAMESPACE, agent_id="fork", **fields)
        for name, fields in OTHER_READS.items():
            await self._call(name, **fields)
        also = [{"agent_id": "a", "key": key, "version": 1} for key in many_keys(self._size)[:1024]]
        await self._call("history.Impact", **AGENT, key="k", version=1, also=also)

    async def _selections(self):
        """Each begins with an empty pool, and so reads its rows."""
        for (title, scope), (name, fields) in product(SELECTED_SCOPES.items(), SELECTIONS.items()):
            self._store.page_pool = self._store.page_pool.successor(self._store.head.commit_ts)
            selection = fields | {"is_agent_prefix": "agent_id" not in scope}
            await self._call(f"state.Scan {name} {title}", **scope, selection=selection)
        for title, (name, (fields, skim)) in product(
            ("in the agent", "in the fork"), SKIMS.items()
        ):
            self._store.page_pool = self._store.page_pool.successor(self._store.head.commit_ts)
            query = SELECTED_SCOPES[title] | {"prefix": ""} | fields
            await self._call(f"state.ReadMany skim {name} {title}", queries=[query], skims=[skim])

    async def _commits(self):
        for name, fields in CONDITIONS.items():
            await self._measure(name, self._commit(put("out", agent_id="writer"), **fields))
        for name, operation in OPERATIONS.items():
            await self._measure(name, self._commit(operation))

        lease = change(lease={"name": "new", "holder": "me", "ttl_us": HOUR_US})
        acquired = await self._measure("change.lease", self._commit(lease))
        held = AGENT | {"key": "new", "lease": acquired.commit_ts}
        await self._measure("precondition.lease", self._commit(put("k"), preconditions=[held]))

    async def _appends_to_existing_keys(self):
        batches = range(0, self._size, 16)
        prefix = f"queue/{self._history.last + len(batches) + 1:016}"
        for start in batches:
            await self._commit(*[put(f"{prefix}-{start + number:04}") for number in range(16)])
        appends = [put("queue/", action="ACTION_APPEND")] * 4
        await self._measure("ACTION_APPEND to existing keys", self._commit(*appends))

    async def _v1_transaction(self):
        txn_id = (await self._call("v1.BeginTransaction")).txn_id
        await self._call("v1.Write", txn_id=txn_id, **AGENT, key="k", value={})
        await self._call("v1.Delete", txn_id=txn_id, **AGENT, key="sum")
        await self._call("v1.Commit", txn_id=txn_id)

    async def _uploads(self):
        data, key = b"part", AGENT | {"key": "large"}
        digest = sha256(data).digest()
        manifest = large_values.single_part_manifest(Kind.BYTES, data)
        begun = await self._call("state.BeginUpload", values=[key | {"manifest": manifest}])
        await self._call("state.UploadPart", upload_id=begun.upload_id, data=data)
        closing = uploads.close_idle_once(self._served.node, self._store)
        await self._measure("close_idle_uploads", closing)
        operation = key | {"value": {"large": {"manifest": manifest}}}
        result = await self._commit(operation, upload_id=begun.upload_id)
        version = {"commit_ts": result.commit_ts, "version": result.versions[0]}
        await self._call("state.GetPart", **key, **version, digest=digest)
        await self._call("state.AbortUpload", upload_id=begun.upload_id)

    async def _background_steps(self):
        node = self._served.node
        self._store.text_database.drop([agent_key("default", "a")])
        await self._measure("TextExtractor.run", node._text_extractor._catch_up())
        await self._measure("AgentVerifier.run", self._verify_large_agents())

        self._history.now_us += 2 * HOUR_US
        await self._measure("ExpiryWorker._run", self._expire())
        await self._trim("RetentionWorker.run")
        await self._measure("change.erasure", self._commit(change(erasure={})))
        await self._measure("ErasureWorker.propose_steps", self._erase())
        for agent in ("fork", "second-fork", "a"):
            removal = await self._measure(
                f"change.removal of {agent}", self._commit(change(agent, removal={}))
            )
        await self._call("state.Replay of a removed agent", **AGENT, removed_at=removal.commit_ts)
        await self._trim("RetentionWorker.run after the removal")
        await self._appends_to_existing_keys()

    async def _verify_large_agents(self):
        node = self._served.node
        await AgentVerifier(self._store, node.has_clients, node.record_verification)._search(0)

    async def _run_job(self, name, is_done):
        task = asyncio.create_task(self._jobs[name])
        while not is_done():
            assert not task.done(), task
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])

    async def _expire(self):
        has_expired_value = self._served.node._expiry._has_expired_value
        await self._run_job(
            "ExpiryWorker._run", lambda: not has_expired_value(self._history.now_us)
        )

    async def _erase(self):
        await self._run_job("ErasureWorker.propose_steps", lambda: not self._store.head.erasures)

    async def _trim(self, name):
        async def sweep():
            while True:
                with self._served.trusting_the_date():
                    await self._served.node._retention._step()
                with self._store.view() as view:
                    if view.sweep.ended_at_us:
                        return

        self._history.now_us += 2 * HOUR_US
        await self._measure("change.rule", self._commit(change("", rule={"versions": 1})))
        await self._measure(name, sweep())
