"""G3: what one read has seen, every later read sees, whichever methods they use.

Every method in the node's method table counts as a read unless it is listed in `NOT_READS`. Its
responses during a change are compared with those of the idle node before and after the change.
"""

import asyncio
import threading
from contextlib import ExitStack, asynccontextmanager
from functools import partial

import pytest
from statehouse_proto.services import methods
from statehouse_server.core.model import Expiration, Submission

from tests.helpers.served_node import (
    SERVICES,
    CallError,
    lease,
    operation,
    rule,
    run,
    serving,
)

HOUR_US = 3_600_000_000
START_US = 500_000 * HOUR_US
PAUSE_S_MAX = 90

NOT_READS = {
    # Exchange only carries other methods.
    "state": "Commit BeginUpload UploadPart AbortUpload Exchange",
    # GetLoad returns counters, not stored data.
    # CopyState returns the files of a RocksDB checkpoint, which differ each time.
    "cluster": "Initialize AddMember UpdateMember RemoveMember TransferLeadership CommitNoOp "
    "RecordBackup RecordErasureExport RecordThreadExpiry CopyState GetLoad",
    "v1": "Health Version BeginTransaction Write Delete Commit Abort",
}
COMMON_FIELDS = {"namespace": "ns", "agent_id": "a", "key": "k", "name": "first"}
IDEMPOTENCY_KEY = {"namespace": "ns", "key": "once"}
FIELDS = {
    "Activity": {"columns": 1},
    "CheckAccess": {"verb": "read"},
    "Diff": {"a": {"commit_ts": 1}},
    "FindMemories": {"agent_id": "", "key": "", "names": ["memories"]},
    "FindText": {"texts": ["quokka", "wombat"], "history": True, "thread_text": True},
    "GetIdempotencyKey": {"idempotency_key": IDEMPOTENCY_KEY},
    "GetMany": {"keys": ["k", "brief"], "with_ttl": True},
    "GetStateAtVersion": {"version": 3},
    "IdleAgents": {"agent_ids": ["a"], "since": {"time_us": START_US + HOUR_US}},
    "Impact": {"version": 1},
    "ListAttributeHistory": {"agent_id": "", "where": [{"name": "status", "value": "done"}]},
    "PreviewErasure": {"erasure": {"key": "k"}},
    "PreviewRule": {"rule": {"versions": 1}},
    "ReadMany": {"queries": [{"namespace": "ns", "agent_id": "a", "prefix": ""}]},
}
IGNORED_FIELDS = {
    "Status": ["history_confirmed_age_s", "retention_pass_age_s"],
    "ListErasures": ["exported_at_us"],
    "FindText": ["cursor", "agent_id", "searched"],
}
"""These depend on timing."""


def system_change(**change):
    return {"namespace": "ns", "agent_id": "a", "system_change": change}


def attributes(**values):
    pairs = [{"name": name, "value": value} for name, value in values.items()]
    return system_change(update_attributes={"set": pairs})


class Scenario:
    """A node with some of everything, and the changes that can be made to it."""

    def __init__(self):
        self.now_us = START_US
        self.services = set(SERVICES)

    @asynccontextmanager
    async def serving(self, directory):
        async with serving(directory, lambda: self.now_us) as self.server:
            self.store = self.server.files.store
            # A paused commit lasts for hundreds of reads.
            self.server.commit = partial(self.server.commit, timeout=None)
            # Only the test may change the state.
            for task in (*self.server.node._work, self.server.node._expiry._task):
                task.cancel()
            await self.server.commit(
                ("a", "k", '{"content": "a quokka"}'),
                operation("a", "brief", "{}") | {"ttl_us": HOUR_US},
                attributes(framework="chat", status="open"),
                lease("a", "first", "me", HOUR_US),
            )
            await self.server.commit(("a", "k", '{"content": "a numbat"}'))
            await self.server.commit(rule(versions=1))
            self.now_us += 3 * HOUR_US
            # This ends the deduplication window of the commits above, so they can be trimmed.
            await self.server.commit(("other", "k", "{}"))
            await self.server.commit(system_change(removal={}) | {"agent_id": "other"})
            yield self

    async def commit(self):
        await self.server.commit(
            ("a", "k", '{"content": "a wombat"}'),
            ("a", "new", "{}"),
            ("a", "brief", None),
            ("store/memories", "u1/:note", "{}"),
            operation("a", "k", "{}", namespace="another"),
            attributes(framework="chat", status="done"),
            lease("a", "first"),
            lease("a", "second", "me", HOUR_US),
            idempotency_key=IDEMPOTENCY_KEY,
            metadata={"run_id": "run"},
        )

    async def expire(self):
        with self.store.view() as view:
            due = [Expiration(key, row.renewed_at) for key, row in view.timers.leases()]
            due += view.timers.expiries()
        await self.server.node.commit(Submission(0, 0, b"", expirations=tuple(due)))

    async def add_rule(self):
        await self.server.commit(rule("b", versions=5))

    async def remove(self):
        await self.server.commit(system_change(removal={}))

    async def erase(self):
        self.services.remove("v1")  # Its reads would wait for the later steps of the erasure.
        await self.server.commit(system_change(erasure={"key": "k"}))

    async def trim(self):
        await self.server.trim_step()

    async def read_all(self):
        """Return the response of each read method, in the order of the calls."""
        responses = {}
        for spec in self.server.server.methods:
            name = spec.method.name
            (service,) = (
                key for key in SERVICES if methods(SERVICES[key]).get(name) == spec.method
            )
            if service in self.services and name not in NOT_READS.get(service, "").split():
                responses[f"{service}.{name}"] = await self._read(service, spec.method)
        return responses

    async def _read(self, service, method):
        known = method.request.DESCRIPTOR.fields_by_name
        fields = {name: value for name, value in COMMON_FIELDS.items() if name in known}
        try:
            reply = await self.server.call(
                service, method.name, **fields | FIELDS.get(method.name, {})
            )
        except CallError as error:
            if error.reason in ("REASON_INVALID_ARGUMENT", "REASON_INTERNAL"):
                raise AssertionError(f"does {method.name} need an entry in FIELDS?") from error
            return error.text
        # How a stream is split into messages depends on timing.
        response = method.response()
        for message in reply if method.server_streaming else [reply]:
            response.MergeFrom(message)
        for field in IGNORED_FIELDS.get(method.name, ()):
            response.ClearField(field)
        return response


@pytest.mark.parametrize("change", ["commit", "expire", "remove", "erase", "trim"])
def test_reads_agree_while_an_apply_is_paused_between_its_steps(tmp_path, monkeypatch, change):
    """It also shows that no read, and no status, waits for a write that is stalled."""

    async def check():
        loop, rounds = asyncio.get_running_loop(), []

        def pause():
            # Twice, so that each method follows each other one.
            for _ in range(2):
                reading = asyncio.run_coroutine_threadsafe(scenario.read_all(), loop)
                rounds.append(reading.result(PAUSE_S_MAX))

        def pause_around(owner, name):
            step = getattr(owner, name)

            def paused_step(*arguments):
                pause()
                step(*arguments)
                pause()

            monkeypatch.setattr(owner, name, paused_step)

        def propose_in_thread(proposals):
            threading.Thread(target=propose_all, args=(proposals,)).start()

        async with Scenario().serving(tmp_path) as scenario:
            before = await scenario.read_all()
            pause_around(scenario.store._database, "write")
            pause_around(scenario.store.text_database, "drop_trimmed")
            propose_all = scenario.server.consensus.propose_all
            monkeypatch.setattr(scenario.server.consensus, "propose_all", propose_in_thread)
            await getattr(scenario, change)()
            after = await scenario.read_all()

        first_to_see_it = None
        for responses in rounds:
            for name, response in responses.items():
                assert response in (before[name], after[name]), f"{name} saw a part of the change"
                if response != before[name]:
                    first_to_see_it = first_to_see_it or name
                elif response != after[name]:
                    assert not first_to_see_it, f"{name} lacks what {first_to_see_it} has seen"
        assert first_to_see_it
        if change == "commit":
            unaffected = {name for name in before if before[name] == after[name]}
            assert unaffected == {"state.GetPart"}, "a part never changes, but all else must"

    run(check)


@pytest.mark.parametrize("change", ["commit", "expire", "remove", "add_rule"])
def test_a_read_sees_all_or_nothing_of_a_commit_after_its_view(tmp_path, monkeypatch, change):
    async def check():
        async with Scenario().serving(tmp_path) as scenario:
            before = await scenario.read_all()
            with ExitStack() as stack:
                views = [stack.enter_context(scenario.store.view()) for _ in range(2 * len(before))]
                await getattr(scenario, change)()
                after = await scenario.read_all()
                monkeypatch.setattr(scenario.store, "view", views.pop)
                during = await scenario.read_all()
                monkeypatch.undo()
        for responses in (before, during, after):
            # These may be newer than their views, so this field is only a lower bound.
            responses["state.FindAgents"].ClearField("served_at")
            responses["history.PreviewRule"].ClearField("served_at")
        for name, response in during.items():
            assert response in (before[name], after[name]), f"{name} saw a part of the change"

    run(check)
