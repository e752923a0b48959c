import asyncio
from dataclasses import replace

import pytest
from statehouse_cluster.disk.identity import DirectoryInUseError
from statehouse_cluster.interfaces import (
    MembershipBusyError,
    OutcomeUnknownError,
    OverloadedError,
    Role,
)
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Kind, Operation, Submission, Transaction
from statehouse_server.node import async_bridge
from statehouse_server.node import node as node_module
from statehouse_server.node.async_bridge import CommitsInFlight
from statehouse_server.node.disk import NodeFiles
from statehouse_server.status import Phase

from tests.helpers.fake_consensus import OTHER_ADDRESS
from tests.helpers.served_node import run, serving
from tests.helpers.suspension import until_suspended_in


def submission(sequence=1):
    operation = Operation("ns", "a", "k", Kind.JSON.value, b"1")
    transaction = Transaction(b"c" * 16, sequence, f"t{sequence}", (operation,))
    return Submission(0, 0, codec.encode_transaction(transaction))


async def error_from(awaitable):
    with pytest.raises(RequestError) as error:
        await awaitable
    return error.value


def test_view_includes_earlier_commits(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            committed = await server.node.commit(submission())
            view = await server.node.view(stale=False)
            try:
                assert view.commit_ts == committed.commit_ts
                await server.node.commit(submission(2))
                assert view.get("ns", "a", "k").version == 1
            finally:
                view.close()

    run(scenario)


def test_is_committing_stays_true_briefly_after_the_last_commit(tmp_path, monkeypatch):
    monkeypatch.setattr(async_bridge, "_BUSY_GRACE_S", 3600)

    async def scenario():
        async with serving(tmp_path) as server:
            assert not server.node.is_committing()
            await server.node.commit(submission())
            # Long reads are throttled for writers that are about to send more commits.
            assert server.node.is_committing()
            monkeypatch.undo()
            while server.node.is_committing():
                await asyncio.sleep(0.01)

    run(scenario)


def test_retention_steps_do_not_throttle_long_reads(tmp_path):
    """No client waits for these steps, and throttling made `verify` ten times slower."""

    async def scenario():
        async with serving(tmp_path) as server:
            step = asyncio.ensure_future(server.node.commit(Submission(0, 0, b"", trims=True)))
            await asyncio.sleep(0)
            assert server.node.in_flight.count == 1
            assert not server.node.is_committing()
            await step
            assert not server.node.is_committing()

    run(scenario)


def test_commit_wakes_the_event_loop_only_for_its_result(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as server:
            loop, wake_ups = asyncio.get_running_loop(), []
            call = loop.call_soon_threadsafe
            await asyncio.sleep(0)
            monkeypatch.setattr(
                loop, "call_soon_threadsafe", lambda *args: wake_ups.append(args) or call(*args)
            )
            await server.node.commit(submission())
            assert len(wake_ups) == 1

    run(scenario)


def test_phase_follows_the_consensus_status(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            assert server.node.status().phase is Phase.SERVING
            server.consensus.set_status(role=Role.REMOVED, ready=False)
            await asyncio.sleep(0)
            assert server.node.status().phase is Phase.REMOVED
            assert (await error_from(server.node.commit(submission()))).reason is Reason.REMOVED
            assert (await error_from(server.node.view(stale=True))).reason is Reason.REMOVED

    run(scenario)


def test_a_change_of_the_leader_is_logged_once(tmp_path, caplog):
    async def scenario():
        async with serving(tmp_path) as server:
            leader = server.consensus.status().leader
            with caplog.at_level("INFO", logger="statehouse.node"):
                for term in (2, 3, 3):
                    server.consensus.set_status(
                        role=Role.CANDIDATE, leader=None, term=term, ready=False
                    )
                    await asyncio.sleep(0)
                server.consensus.set_status(role=Role.LEADER, leader=leader, term=4)
                await asyncio.sleep(0)

    run(scenario)
    logged = [record.fields for record in caplog.records if record.message == "Leader changed"]
    assert logged == [{"leader": "none", "term": 2}, {"leader": "n1", "term": 4}]


@pytest.mark.parametrize(
    ("status_fields", "reason"),
    [
        ({"cluster_id": "", "role": Role.JOINER, "ready": False}, Reason.NOT_READY),
        ({"role": Role.JOINER, "ready": False}, Reason.NOT_READY),
    ],
)
def test_non_voter_rejects_calls_with_its_phase(tmp_path, status_fields, reason):
    async def scenario():
        async with serving(tmp_path) as server:
            node = server.node
            node.phase = Phase.STARTING
            server.consensus.set_status(**status_fields)
            await asyncio.sleep(0)
            assert (await error_from(node.commit(submission()))).reason is reason
            assert (await error_from(node.view(stale=True))).reason is reason
            assert not node.is_leader()

    run(scenario)


def test_leader_is_not_advertised_before_it_is_ready(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            server.consensus.set_status(ready=False)
            assert server.node.leader() is None
            assert server.node.status().leader.name == "n1"
            assert (await error_from(server.node.commit(submission()))).reason is Reason.NO_LEADER

    run(scenario)


def test_not_leader_error_is_definite_and_has_a_leader_hint(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            server.consensus.reject_proposals = 1
            assert (await error_from(server.node.commit(submission()))).reason is Reason.NO_LEADER
            assert (await server.node.commit(submission())).commit_ts == 1

    run(scenario)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (MembershipBusyError(), Reason.MEMBERSHIP_BUSY),
        (OutcomeUnknownError(), Reason.OUTCOME_UNKNOWN),
        (OverloadedError(), Reason.OVERLOADED),
        (TimeoutError(), Reason.OUTCOME_UNKNOWN),
    ],
)
def test_every_consensus_error_has_a_reason_and_a_message(tmp_path, error, reason):
    async def scenario():
        async with serving(tmp_path) as server:

            def fail(name):
                raise error

            server.consensus.remove_member = fail
            rejected = await error_from(server.node.remove_member("n2"))
            assert rejected.reason is reason
            assert rejected.message

    run(scenario)


def test_transfer_to_the_current_leader_succeeds(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            leader = await server.node.transfer("n1")
            assert (leader.name, leader.term) == ("n1", server.consensus.status().term)
            server.consensus.set_status(role=Role.FOLLOWER, ready=False, leader=None)
            assert (await error_from(server.node.transfer("n1"))).reason is Reason.NO_LEADER

    run(scenario)


def test_requested_transfer_waits_for_the_entries_in_flight(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            await server.node.transfer("")
            assert server.consensus.has_drained

    run(scenario)


def test_transfer_to_an_unconfirmed_leader_fails(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            server.consensus.confirms_reads = False
            assert (await error_from(server.node.transfer("n1"))).reason is Reason.NO_LEADER

    run(scenario)


def test_add_member_continues_after_its_caller_disconnects(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            finished = []
            add = server.consensus.add_member

            def recording_add_member(address, progress):
                try:
                    return add(address, progress)
                finally:
                    finished.append(address)

            server.consensus.add_member = recording_add_member
            steps = server.node.add_member("127.0.0.1:9")
            with pytest.raises(RequestError, match=r"127\.0\.0\.1:9"):
                await anext(steps)
            steps = server.node.add_member("127.0.0.1:7")
            await anext(steps)
            await steps.aclose()
            while len(finished) < 2:
                await asyncio.sleep(0.001)

    run(scenario)


def test_stale_reads_on_a_follower_start_a_barrier_but_do_not_depend_on_it(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            consensus, barriers = server.consensus, server.consensus.barriers
            (await server.node.view(stale=True)).close()
            assert consensus.barriers == barriers
            consensus.follow(consensus.other)
            (await server.node.view(stale=True)).close()
            assert consensus.barriers == barriers + 1

    run(scenario)


@pytest.mark.parametrize("call", ["commit", "read"])
def test_clients_count_as_activity_but_background_work_does_not(tmp_path, monkeypatch, call):
    monkeypatch.setattr(node_module, "_CLIENT_IDLE_S", 3600.0)

    async def scenario():
        async with serving(tmp_path) as server:
            await server.node.commit(Submission(0, 0, b""))
            assert not server.node.has_clients()
            if call == "commit":
                await server.node.commit(submission())
            else:
                (await server.node.view(stale=False)).close()
            assert server.node.has_clients()

    run(scenario)


def test_wait_for_commit_wakes_on_a_commit_and_survives_leadership_loss(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            first = asyncio.create_task(server.node.wait_for_commit_after(0))
            second = asyncio.create_task(server.node.wait_for_commit_after(1))
            await asyncio.sleep(0)
            await server.node.commit(submission())
            await first
            server.consensus.follow(server.consensus.other)
            await asyncio.sleep(0)
            assert not second.done()
            server.consensus.lead()
            await asyncio.sleep(0)
            await server.node.commit(submission(2))
            await second

    run(scenario)


def test_drain_waits_for_commits_in_flight_with_a_timeout(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as server:
            server.consensus.hold = True
            commit = asyncio.create_task(server.node.commit(submission()))
            await asyncio.sleep(0)
            drain = asyncio.create_task(server.node.drain())
            await until_suspended_in(CommitsInFlight.wait_for_earlier)
            assert not drain.done()
            server.consensus.release()
            await drain
            assert (await commit).commit_ts == 1
            await server.node.shutdown(1)
            assert server.consensus.stopped

    async def drain_with_timeout():
        monkeypatch.setattr(node_module, "_DRAIN_WAIT_S", 0.05)
        async with serving(tmp_path / "second") as server:
            server.consensus.hold = True
            commit = asyncio.create_task(server.node.commit(submission()))
            await asyncio.sleep(0)
            await server.node.drain()
            server.consensus.release()
            await commit

    run(scenario)
    run(drain_with_timeout)


def test_a_fault_fails_the_node_and_ends_the_process(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            faults = []
            server.node._on_fatal = faults.append
            error = OSError("disk")
            server.consensus.on_fatal(error)
            assert faults == [error]
            assert server.node.status().phase is Phase.FAILED

    run(scenario)


def test_data_directory_is_locked(tmp_path):
    first = NodeFiles(tmp_path, "n1", now_us=lambda: 1)
    with pytest.raises(DirectoryInUseError):
        NodeFiles(tmp_path, "n1", now_us=lambda: 1)
    first.close()
    NodeFiles(tmp_path, "n1", now_us=lambda: 1).close()


def test_use_memory_files_are_removed_on_close():
    files = NodeFiles(None, "n1", now_us=lambda: 1)
    path = files.directory.path
    assert path.exists()
    files.close()
    assert not path.parent.exists()


def test_read_at_a_time_waits_for_commits_that_may_get_that_timestamp(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            committed = await server.node.commit(submission())
            consensus = server.consensus
            consensus.hold = True
            in_flight = asyncio.create_task(server.node.commit(submission(2)))
            await asyncio.sleep(0)
            barriers, now_us = consensus.barriers, committed.committed_at_us + 10**9
            past = asyncio.create_task(server.node.view(stale=False, through_us=1))
            now = asyncio.create_task(server.node.view(stale=False, through_us=now_us))
            for _ in range(10):
                await asyncio.sleep(0)
            # Only the historical read proceeds.
            assert consensus.barriers == barriers + 1
            consensus.release()
            for view in await asyncio.gather(past, now):
                view.close()
            await in_flight

    run(scenario)


def test_a_stalled_leader_ends_its_waiting_calls_and_expires_values_again_later(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            node, consensus = server.node, server.consensus
            consensus.hold = True
            calls = [
                node.commit(submission()),
                node.view(stale=False),
                node.view(stale=False, through_us=2**62),
            ]
            errors = asyncio.gather(*map(error_from, calls))
            while len(consensus.held) < 2:
                await asyncio.sleep(0)
            stalled = replace(consensus.status(), ready=False)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(consensus, "stalled_s", lambda: 6.0)
                patch.setattr(consensus, "status", lambda: stalled)
                commit, *reads = await asyncio.wait_for(errors, 20)
            assert commit.reason is Reason.OUTCOME_UNKNOWN
            assert [read.reason for read in reads] == [Reason.NO_LEADER] * 2
            assert "has been blocked for 6 s; ask another node" in reads[0].message
            # If it still leads afterwards, a read at a point in time must wait for that commit.
            assert node.in_flight.count == 1
            consensus.release()
            await node.in_flight.wait_for_earlier()
            while node._expiry._task is None:
                await asyncio.sleep(0.01)

    run(scenario)


def test_a_removed_node_names_the_members(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            server.consensus.set_status(role=Role.REMOVED, ready=False, leader=None)
            error = await server.expect_error("state", "ListNamespaces")
            assert error.text.endswith(f"last knew: n2 at {OTHER_ADDRESS}")

    run(scenario)
