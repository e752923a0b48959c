import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from statehouse_proto.v2 import cluster_pb2

from tests.helpers.fake_consensus import OTHER_ADDRESS
from tests.helpers.served_node import SERVICES, run, serving

Code = grpc.StatusCode


def test_status_reports_leader_members_and_progress(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            response = await node.call("cluster", "Status")
            assert (response.name, response.cluster_id, response.lifecycle) == (
                "n1",
                "c1",
                "serving",
            )
            assert response.role == cluster_pb2.ROLE_LEADER
            assert (response.leader_name, response.leader_address) == ("n1", node.address)
            assert [member.name for member in response.members] == ["n1", "n2"]
            assert (response.commit_ts, response.version, response.git_sha) == (1, "1.2.3", "abc")
            assert len(response.chain_head) == 32
            node.consensus.follow(None)
            response = await node.call("cluster", "Status")
            assert (response.leader_name, response.role) == ("", cluster_pb2.ROLE_FOLLOWER)

    run(scenario)


def test_add_member_reports_each_step(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            steps = await node.call("cluster", "AddMember", peer_address="127.0.0.1:7")
            phases = [cluster_pb2.AddMemberResponse.Phase.Name(step.phase) for step in steps]
            assert phases == [
                "PHASE_PREPARING",
                "PHASE_SNAPSHOT",
                "PHASE_CATCHING_UP",
                "PHASE_VOTING",
            ]
            assert [step.member.voter for step in steps] == [False, False, False, True]
            assert (steps[0].bytes_sent, steps[0].bytes_total, steps[0].entries_behind) == (1, 2, 3)

    run(scenario)


def test_failed_add_member_is_reported(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            error = await node.expect_error("cluster", "AddMember", peer_address="127.0.0.1:9")
            assert (error.code, error.reason) == (
                Code.FAILED_PRECONDITION,
                "REASON_MEMBERSHIP_REJECTED",
            )
            assert "127.0.0.1:9" in error.text

    run(scenario)


def test_remove_member_returns_the_remaining_members(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            response = await node.call("cluster", "RemoveMember", name="n2")
            assert [member.name for member in response.members] == ["n1"]
            error = await node.expect_error("cluster", "RemoveMember", name="n7")
            assert error.reason == "REASON_MEMBERSHIP_REJECTED"

    run(scenario)


def test_removing_the_leader_transfers_leadership_first(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            error = await node.expect_error("cluster", "RemoveMember", name="n1")
            assert error.reason == "REASON_NOT_LEADER"
            assert (error.details.leader.name, error.details.leader.address) == (
                "n2",
                OTHER_ADDRESS,
            )

    run(scenario)


def test_transfer_leadership(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            response = await node.call("cluster", "TransferLeadership")
            assert (response.leader_name, response.leader_address, response.term) == (
                "n2",
                OTHER_ADDRESS,
                2,
            )
            error = await node.expect_error("cluster", "TransferLeadership", name="n1")
            assert error.reason == "REASON_NOT_LEADER"

    run(scenario)


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("AddMember", {}),
        ("AddMember", {"peer_address": "nowhere"}),
        ("AddMember", {"peer_address": "host:99999"}),
        ("AddMember", {"peer_address": "x" * 5000 + ":1"}),
        ("AddMember", {"peer_address": "a\nb:1"}),
        ("RemoveMember", {}),
        ("RemoveMember", {"name": "x" * 5000}),
        ("RemoveMember", {"name": "\x00"}),
        ("TransferLeadership", {"name": "\x00"}),
    ],
)
def test_invalid_request_is_rejected(tmp_path, name, fields):
    async def scenario():
        async with serving(tmp_path) as node:
            error = await node.expect_error("cluster", name, **fields)
            assert error.code is Code.INVALID_ARGUMENT

    run(scenario)


def test_only_the_leader_changes_members(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            node.consensus.follow(node.consensus.other)
            for name, fields in (
                ("AddMember", {"peer_address": "127.0.0.1:7"}),
                ("RemoveMember", {"name": "n2"}),
                ("TransferLeadership", {}),
            ):
                error = await node.expect_error("cluster", name, **fields)
                assert error.reason == "REASON_NOT_LEADER"

    run(scenario)


def test_health_reflects_ability_to_serve(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            health = health_pb2_grpc.HealthStub(node.channel)

            async def statuses(names):
                await node.server.refresh_health()
                responses = [
                    await health.Check(health_pb2.HealthCheckRequest(service=name))
                    for name in names
                ]
                return [
                    health_pb2.HealthCheckResponse.ServingStatus.Name(response.status)
                    for response in responses
                ]

            names = ["", *(SERVICES[name] for name in ("v1", "state", "history", "cluster"))]
            assert await statuses(names) == ["SERVING"] * 5
            node.consensus.follow(None)
            no_leader = ["NOT_SERVING"] * 4 + ["SERVING"]
            assert await statuses(names) == no_leader
            node.consensus.follow(node.consensus.other)
            assert await statuses(names) == ["SERVING"] * 5
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await health.Check(health_pb2.HealthCheckRequest(service="nobody"))
            assert error.value.code() is Code.NOT_FOUND
            await node.node.drain()
            assert await statuses(names) == ["NOT_SERVING"] * 5

    run(scenario)


def test_watching_health_reports_each_change(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            health = health_pb2_grpc.HealthStub(node.channel)
            response = health_pb2.HealthCheckResponse
            await node.server.refresh_health()
            watch = health.Watch(health_pb2.HealthCheckRequest())
            unknown = health.Watch(health_pb2.HealthCheckRequest(service="nobody"))
            assert (await unknown.read()).status == response.SERVICE_UNKNOWN
            assert (await watch.read()).status == response.SERVING
            node.consensus.follow(None)
            assert (await watch.read()).status == response.NOT_SERVING
            node.consensus.follow(node.consensus.other)
            assert (await watch.read()).status == response.SERVING
            watch.cancel()
            unknown.cancel()

    run(scenario)


def test_reflection_lists_the_services_and_unknown_methods_are_unimplemented(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            reflection = reflection_pb2_grpc.ServerReflectionStub(node.channel)
            request = reflection_pb2.ServerReflectionRequest(list_services="")
            async for response in reflection.ServerReflectionInfo(iter([request])):
                service_names = {
                    service.name for service in response.list_services_response.service
                }
            assert set(SERVICES.values()) | {"grpc.health.v1.Health"} <= service_names
            with pytest.raises(grpc.aio.AioRpcError) as error:
                await node.channel.unary_unary("/statehouse.v2.StateService/Nothing")(b"")
            assert error.value.code() is Code.UNIMPLEMENTED

    run(scenario)
