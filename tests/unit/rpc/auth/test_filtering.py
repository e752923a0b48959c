"""Responses and errors reveal nothing about agents that the caller may not read."""

import asyncio
import time
from contextlib import aclosing, asynccontextmanager

import pytest
from statehouse_proto.v2 import history_pb2, state_pb2
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Link, Observation, Provenance
from statehouse_server.rpc import handlers
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.auth.filtering import readable_provenance, redact
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.services.activity import RecentActivity
from statehouse_server.rpc.services.history import HistoryService
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.replay import Replays
from statehouse_server.rpc.services.watch import WatchHub
from statehouse_server.storage.views import StateView

from tests.helpers.served_node import SERVICES, cursor, methods, run, serving

EXCHANGE = methods(SERVICES["state"])["Exchange"]


class RestrictedCaller(Caller):
    """A caller that may read either everything or only agent a."""

    is_restricted = True
    sees_all = False

    def may_read(self, namespace, agent_id):
        return self.sees_all or (namespace, agent_id) == ("ns", "a")

    def check(self, requirements):
        ((_, namespace, agent_id, *_),) = requirements
        if not self.may_read(namespace, agent_id):
            raise RequestError(
                Reason.NOT_PERMITTED,
                f"guest may not read {namespace}/{agent_id or '*'}",
            )


@asynccontextmanager
async def node_and_reads(directory):
    """A node and its read service, without the gRPC handlers."""
    async with serving(directory) as node:
        pacer = Pacer(lambda: False, ResponseBudget(print))
        yield node, Reads(node.node, pacer, lambda: time.time_ns() // 1000)


def test_shared_run_does_not_reveal_other_agents(tmp_path):
    async def scenario():
        async with node_and_reads(tmp_path) as (node, reads):
            for agent in ("secret", "a"):
                fields = {"run_id": "r", "reason": f"for {agent}"}
                await node.commit((agent, "k", "1"), metadata=fields, txn_id=f"by-{agent}")
            request = history_pb2.RecentRunsRequest(namespace="ns", agent_id="a")
            runs = RecentActivity(reads).recent_runs(request, RestrictedCaller())
            (response,) = [
                history_pb2.RecentRunsResponse.FromString(payload) async for payload in runs
            ]
            assert "secret" not in str(response)
            assert response.runs[0].first.commit_ts == 1
            assert response.runs[0].last.metadata.reason == "for a"

    run(scenario)


def test_run_list_has_only_runs_that_wrote_to_readable_agents(tmp_path):
    async def scenario():
        async with node_and_reads(tmp_path) as (node, reads):
            for agent, run_id in (("a", "r1"), ("secret", "r2"), ("a", "r3"), ("secret", "r4")):
                await node.commit((agent, "k", "1"), metadata={"run_id": run_id})
            recent = RecentActivity(reads)

            async def runs(caller, **fields):
                request = history_pb2.RecentRunsRequest(namespace="ns", **fields)
                (response,) = [
                    history_pb2.RecentRunsResponse.FromString(payload)
                    async for payload in recent.recent_runs(request, caller)
                ]
                return [run.run_id for run in response.runs], response.next

            assert await runs(Caller()) == (["r4", "r3", "r2", "r1"], 0)
            assert await runs(RestrictedCaller()) == (["r3", "r1"], 0)
            assert await runs(RestrictedCaller(), limit=1) == (["r3"], 3)
            assert await runs(RestrictedCaller(), limit=1, before=3) == (["r1"], 1)

    run(scenario)


def test_cursor_error_does_not_name_its_agent(tmp_path):
    async def scenario():
        async with node_and_reads(tmp_path) as (node, reads):
            await node.commit(("secret", "k", "1"))
            for name, agent in (("theirs", "secret"), ("mine", "a")):
                await node.commit(cursor(name, 1, agent_id=agent))
            history = HistoryService(reads)
            request = history_pb2.GetCursorRequest(namespace="ns", name="theirs")
            with pytest.raises(RequestError, match=r"read ns/\*$"):
                await history.get_cursor(request, RestrictedCaller())
            request.name = "mine"
            assert (await history.get_cursor(request, RestrictedCaller())).cursor.position == 1

    run(scenario)


def test_merge_label_does_not_reveal_an_agent(tmp_path):
    async def scenario():
        async with node_and_reads(tmp_path) as (node, reads):
            await node.commit(("secret", "k", "1"))
            extra = {"merge.source": "secret", "merge.source_ts": "1"}
            await node.commit(("a", "k", "1"), metadata={"extra": extra})
            request = history_pb2.ExplainRequest(namespace="ns", agent_id="a", key="k")

            async def explain(caller):
                stream = HistoryService(reads).explain(request, caller)
                (response,) = [
                    history_pb2.ExplainResponse.FromString(payload) async for payload in stream
                ]
                return [(commit.event.commit_ts, len(commit.reads)) for commit in response.commits]

            assert await explain(Caller()) == [(2, 1), (1, 0)]
            assert await explain(RestrictedCaller()) == [(2, 0)]

    run(scenario)


@pytest.mark.parametrize(("agents", "author"), [(["secret"], ""), (["secret", "a"], "ada")])
def test_the_author_is_shown_only_if_a_write_is_readable(agents, author):
    operations = [{"namespace": "ns", "agent_id": agent} for agent in agents]
    event = {"user": "ada", "metadata": {"actor": "ada"}, "operations": operations}
    commit = history_pb2.ExplainedCommit(event=event)
    redact(commit, RestrictedCaller())
    assert commit.event.user == commit.event.metadata.actor == author


def test_replay_shows_no_scans_of_other_agents(tmp_path):
    async def scenario():
        async with node_and_reads(tmp_path) as (node, reads):
            await node.commit(("secret", "k", "1"))
            scans = [
                {"namespace": "ns", "agent_id": name, "commit_ts": 1} for name in ("a", "secret")
            ]
            await node.commit(("a", "k", "1"), ranges=scans)
            replays = Replays(reads, WatchHub(node.node, reads.pacer))
            request = state_pb2.ReplayRequest(namespace="ns", agent_id="a", with_reads=True)

            async def scanned_agents(caller):
                pages = [page async for page in replays.replay(request, caller)]
                (event,) = state_pb2.ReplayResponse.FromString(b"".join(pages)).events
                return [scan.agent_id for scan in event.ranges]

            assert await scanned_agents(Caller()) == ["a", "secret"]
            assert await scanned_agents(RestrictedCaller()) == ["a"]

    run(scenario)


def test_watcher_that_loses_permissions_sees_no_reads_of_other_agents(tmp_path):
    async def scenario():
        async with node_and_reads(tmp_path) as (node, reads):
            watchers = WatchHub(node.node, reads.pacer)
            hub_task = asyncio.create_task(watchers.run())
            restricted_caller = RestrictedCaller()
            restricted_caller.sees_all = True
            request = state_pb2.ReplayRequest(
                namespace="ns", agent_id="a", follow=True, with_reads=True
            )

            async def next_event():
                async for page in messages:
                    for event in state_pb2.ReplayResponse.FromString(page).events:
                        return event

            async def write():
                read = {"namespace": "ns", "agent_id": "secret", "key": "k", "version": 1}
                await node.commit(("a", "k", "1"), preconditions=[read])

            await node.commit(("secret", "k", "1"))
            await write()
            async with aclosing(
                Replays(reads, watchers).replay(request, restricted_caller)
            ) as messages:
                assert [read.agent_id for read in (await next_event()).reads] == ["secret"]
                restricted_caller.sees_all = False
                await write()
                assert not (await next_event()).reads
            hub_task.cancel()

    run(scenario)


def test_agent_is_not_verified_for_a_caller_without_read_permission(tmp_path, monkeypatch):
    monkeypatch.setattr(handlers, "UNRESTRICTED", RestrictedCaller())

    async def scenario():
        async with serving(tmp_path) as node:
            verified_agents = []
            monkeypatch.setattr(
                StateView,
                "verify_agent",
                lambda _, *names: verified_agents.append(names[1]) or iter(()),
            )
            calls = [
                {"id": number, "get": {"namespace": "ns", "agent_id": agent, "key": "k"}}
                for number, agent in enumerate(["secret", "a"])
            ]
            for call in calls:
                call["get"]["verified"] = {}
            stream = node.channel.stream_stream(EXCHANGE.path)()
            errors = []
            for batch in calls, calls[:1]:  # In a batch, then as a single call.
                await stream.write(EXCHANGE.request(calls=batch).SerializeToString())
                reply_count = 0
                while reply_count < len(batch):
                    replies = EXCHANGE.response.FromString(await stream.read()).replies
                    reply_count += len(replies)
                    errors += [reply.error.message for reply in replies if reply.HasField("error")]
            assert errors == ["guest may not read ns/secret"] * 2
            assert verified_agents == ["a"]

    run(scenario)


def test_an_explained_commit_hides_its_reads_of_other_agents():
    rows = [{"namespace": "ns", "agent_id": agent, "commit_ts": 7} for agent in ("a", "secret")]
    commit = history_pb2.ExplainedCommit(reads=rows, ranges=rows)
    redact(commit, RestrictedCaller())
    for redacted in (commit.reads, commit.ranges):
        assert [(row.agent_id, row.commit_ts) for row in redacted] == [("a", 7), ("hidden", 7)]


def test_a_writer_cannot_claim_to_have_read_an_unreadable_agent():
    own, secret = (Observation("ns", agent, "k", 1, 1) for agent in ("a", "secret"))
    own_link, secret_link = (Link("ns", agent, "") for agent in ("a", "secret"))
    for claimed, stored in [
        (Provenance((own, secret), (secret_link,)), Provenance((own,))),
        (Provenance((secret,), (own_link, secret_link)), Provenance((), (own_link,))),
        (Provenance((secret,), (secret_link,)), None),
    ]:
        assert readable_provenance(claimed, RestrictedCaller()) == stored
