"""The service that lists users and roles."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock, call

import pytest
from statehouse_proto.v2.access_pb2 import CheckAccessRequest, ListAccessRequest
from statehouse_server.core.access import User
from statehouse_server.rpc.auth.permissions import Requirement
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


@pytest.mark.parametrize(
    ("asker", "user", "verb", "is_allowed"),
    [
        ("ada", "", "read", True),
        ("ada", "", "write", False),
        ("root", "ada", "write", False),
        ("root", "stranger", "read", False),
        ("", "", "write", True),
        ("", "stranger", "read", False),
    ],
)
def test_a_check_gives_the_permission_of_the_user_that_it_names(asker, user, verb, is_allowed):
    view = MagicMock(commit_ts=1)
    view.__enter__.return_value = view
    users = User("root", ("admin",)), User("ada", ("reader",))
    view.access_records.return_value = [(record, Mock(commit_ts=1)) for record in users]
    service = AccessService(Mock(view=AsyncMock(return_value=view)))
    caller = Mock(user=asker, is_restricted=bool(asker))
    request = CheckAccessRequest(user=user, verb=verb, namespace="default", agent_id="a")
    assert asyncio.run(service.check_access(request, caller)).allowed == is_allowed
    # Only an admin may ask about someone else.
    assert caller.require.call_args_list == ([call([Requirement("admin")])] if user else [])
