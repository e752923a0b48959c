"""The service that lists users and roles."""

from statehouse_proto.v2.access_pb2 import ListAccessRequest
from statehouse_server.rpc.auth.service import AccessService

from tests.helpers.served_node import run, serving


def test_a_new_cluster_lists_the_built_in_roles(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            response = await AccessService(server.node).list_access(ListAccessRequest())
            names = [entry.role.name for entry in response.roles]
            assert names == ["admin", "operator", "reader", "writer"]

    run(scenario)


def test_users_do_not_restrict_the_clients_of_a_node_without_authentication(fresh_cluster):
    with fresh_cluster(nodes=1).client() as client:
        client.auth.set_user("root", ["admin"])
        assert client.auth.check_access("write", "scout").allowed
        assert not client.auth.check_access("write", "scout", user="stranger").allowed
