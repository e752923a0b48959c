"""Clients see labels, forks and cursors as system records, never by their internal keys."""

import grpc
import pytest

from tests.helpers.served_node import CallError, cursor, fork, label, lease, operation, run, serving

KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
Code = grpc.StatusCode


async def commit_error(node, *operations, **fields):
    with pytest.raises(CallError) as error:
        await node.commit(*operations, **fields)
    return error.value


def system_operations(pages):
    return [
        (operation.agent_id, operation.key, operation.version, operation.system_change)
        for page in pages
        for event in page.events
        for operation in event.operations
        if operation.HasField("system_change")
    ]


def test_system_records_appear_in_events_without_a_key(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            response = await node.commit(label("a", "before", 1), label("a", "other", 1))
            assert list(response.versions) == [1, 1]
            await node.commit(label("a", "before", 0))
            await node.commit(fork("b", "a", 1))
            await node.commit(cursor("mine", 2, agent_id="a", prefix="k"))
            await node.commit(cursor("mine", deleted=True))
            operations = system_operations(await node.call("state", "Replay"))
            assert [(agent, key, version) for agent, key, version, _ in operations] == [
                ("a", "", 1),
                ("a", "", 1),
                ("a", "", 2),
                ("b", "", 1),
                ("", "", 1),
                ("", "", 2),
            ]
            first, _, deleted, forked, moved, dropped = [
                system_record for *_, system_record in operations
            ]
            assert (first.label.name, first.label.commit_ts) == ("before", 1)
            assert (deleted.label.name, deleted.label.commit_ts) == ("before", 0)
            assert (forked.fork.parent_id, forked.fork.commit_ts) == ("a", 1)
            assert (moved.cursor.position, moved.cursor.agent_id, moved.cursor.prefix) == (
                2,
                "a",
                "k",
            )
            assert dropped.cursor.deleted
            assert dropped.cursor.name == "mine"

    run(scenario)


def test_system_records_are_not_listed_as_keys_or_agents(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(cursor("mine", 1), label("a", "x", 1))
            (page,) = await node.call("state", "ListKeys", namespace="ns", agent_id="a")
            assert list(page.keys) == ["k"]
            (page,) = await node.call("state", "ListAgents", namespace="ns")
            assert [agent.agent_id for agent in page.agents] == ["a"]

    run(scenario)


def test_expected_version_of_a_system_record_is_checked(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(cursor("mine", 1, if_version=0))
            error = await commit_error(node, cursor("mine", 1, if_version=0))
            assert error.code is Code.ABORTED
            (conflict,) = error.details.conflicts
            assert (conflict.agent_id, conflict.key) == ("", "cursor mine")
            assert (conflict.version, conflict.actual_version) == (0, 1)
            assert "\0" not in error.text
            assert "\\x00" not in error.text
            condition = {"if_version": 7, "if_version_given": True}
            error = await commit_error(node, label("a", "x", 1, **condition))
            (conflict,) = error.details.conflicts
            assert (conflict.agent_id, conflict.key) == ("a", "label x")
            await node.commit(cursor("mine", 2, if_version=1))

    run(scenario)


@pytest.mark.parametrize(
    ("system_op", "reason", "code"),
    [
        (label("a", "x", 9), "REASON_FUTURE_POINT", Code.OUT_OF_RANGE),
        (label("a", "x", 0), "REASON_LABEL_NOT_FOUND", Code.NOT_FOUND),
        (cursor("mine", 9), "REASON_FUTURE_POINT", Code.OUT_OF_RANGE),
        (fork("b", "a", 9), "REASON_FUTURE_POINT", Code.OUT_OF_RANGE),
        (fork("a", "a", 1), "REASON_AGENT_EXISTS", Code.ALREADY_EXISTS),
        (fork("b", "nobody", 1), "REASON_AGENT_NOT_FOUND", Code.NOT_FOUND),
        (fork("b", "late", 1), "REASON_AGENT_NOT_FOUND", Code.NOT_FOUND),
        (lease("a", "x"), "REASON_LEASE_LOST", Code.FAILED_PRECONDITION),
        (lease("a", ""), "REASON_STALE_OWNER", Code.FAILED_PRECONDITION),
    ],
)
def test_system_record_that_cannot_be_set_is_rejected_with_a_reason(
    tmp_path, system_op, reason, code
):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(("late", "k", "1"))
            error = await commit_error(node, system_op, sequence=9)
            assert (error.reason, error.code) == (reason, code)
            repeated = await commit_error(node, system_op, sequence=9)
            assert repeated.details == error.details
            assert len((await node.call("state", "Replay"))[0].events) == 2

    run(scenario)


def with_fields(system_op, **fields):
    return {**system_op, **fields}


@pytest.mark.parametrize(
    ("system_op", "message"),
    [
        (with_fields(label("a", "x", 1), key="k"), "leave it empty"),
        (with_fields(label("a", "x", 1), value={"json": b"1"}), "a value and a system change"),
        (with_fields(label("a", "x", 1), system_change={}), "is empty; set one of its fields"),
        (with_fields(label("a", "x", 1), namespace=""), "namespace is empty"),
        (label("", "x", 1), "agent_id is empty"),
        (label("a", "", 1), "label.name is empty"),
        (label("a", "x\0y", 1), "control character"),
        (label("a", "x" * 1025, 1), "name_bytes_max"),
        (label("a\0", "x", 1), "control character"),
        (label("a", "x", 2**64 - 2), "18446744073709551614"),
        (label("a", "x", 1, if_version=3), "if_version_given"),
        (fork("b", "", 1), "parent_id is empty"),
        (fork("b", "\0cursors", 1), "parent"),
        (fork("", "a", 1), "agent_id is empty"),
        (cursor("", 1), "cursor.name is empty"),
        (lease("a", "x", "me", 1), "must be between 1 and 86400 s"),
        (lease("a", "x", "me", 2**64 - 2), "must be between 1 and 86400 s"),
        (lease("a", "x", "", 10**7), "lease.holder is empty"),
        (lease("a", "x\0y", "me", 10**7), "control character"),
        (lease("", "x", "me", 10**7), "agent_id is empty"),
        (cursor("\x01", 1), "control character"),
        (cursor("mine", 1, agent_id="\n"), "control character"),
        (with_fields(cursor("mine", 1), agent_id="a"), "belongs to its namespace"),
    ],
)
def test_invalid_system_record_is_rejected(tmp_path, system_op, message):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            error = await commit_error(node, system_op)
            assert error.code in (Code.INVALID_ARGUMENT, Code.OUT_OF_RANGE)
            assert message in error.text
            assert len((await node.call("state", "Replay"))[0].events) == 1

    run(scenario)


@pytest.mark.parametrize(
    ("agent_id", "key"),
    [("a", "\0label\0x"), ("b", "\0fork"), ("\0cursors", "mine"), ("a", "\0anything")],
)
def test_clients_cannot_name_internal_keys(tmp_path, agent_id, key):
    async def scenario():
        async with serving(tmp_path) as node:
            fields = {"namespace": "ns", "agent_id": agent_id, "key": key}
            error = await commit_error(node, operation(agent_id, key, "1"))
            assert error.reason == "REASON_INVALID_ARGUMENT"
            condition = {**fields, "version": 0}
            for extra_op in (("a", "k", "1"), cursor("mine", 0), label("a", "x", 1)):
                error = await commit_error(node, extra_op, preconditions=[condition])
                assert error.reason == "REASON_INVALID_ARGUMENT"
            error = await node.expect_error("state", "Get", **fields)
            assert error.reason == "REASON_INVALID_ARGUMENT"

    run(scenario)


def test_lease_renewal_needs_its_token_and_its_own_transaction(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            token = (await node.commit(lease("a", "x", "me", 10**7))).commit_ts
            error = await commit_error(node, lease("a", "x", "you", 10**7))
            assert error.reason == "REASON_LEASE_HELD"
            assert (await node.commit(lease("a", "x", renew=token))).commit_ts == token
            assert (
                await commit_error(node, lease("a", "x", renew=9))
            ).reason == "REASON_LEASE_LOST"
            error = await commit_error(node, lease("a", "x", renew=token), ("a", "k", "1"))
            assert error.reason == "REASON_INVALID_ARGUMENT"
            (page,) = await node.call("state", "ListLeases", namespace="ns")
            assert [(row.name, row.holder) for row in page.leases] == [("x", "me")]

    run(scenario)


def test_a_fork_is_the_only_operation_of_its_transaction(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            error = await commit_error(node, fork("b", "a", 1), ("b", "k", "2"))
            assert error.reason == "REASON_INVALID_ARGUMENT"
            await node.commit(fork("b", "a", 1))
            response = await node.call("state", "Get", **{**KEY, "agent_id": "b"})
            assert (response.record.value.json, response.record.version) == (b"1", 1)

    run(scenario)
