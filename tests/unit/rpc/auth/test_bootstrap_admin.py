"""A token hash in a node's certificate directory creates an admin, once per hash."""

import asyncio
import os
from unittest.mock import AsyncMock

import pytest
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.bootstrap_admin import FILE, BootstrapAdmin
from statehouse_server.rpc.auth.permissions import digest_of

from tests.helpers.served_node import run, serving


def admins(server):
    return [user for user in server.node.access().records.values() if user.name == "admin"]


def test_each_hash_is_used_once(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:

            async def run_once(token=""):
                if token:
                    (tmp_path / FILE).write_text(digest_of(token).hex())
                await BootstrapAdmin(server.node, tmp_path / FILE, lambda: os.urandom(16)).poll()

            await run_once()
            assert server.node.access().records == {}
            await run_once("first")
            (admin,) = admins(server)
            assert [token.digest for token in admin.tokens] == [digest_of("first").hex()]
            await run_once("second")
            assert len(admins(server)[0].tokens) == 2
            # Revoke the first token. A file that still holds its hash must not restore it.
            remaining_tokens = [{"token_id": "t", "digest": digest_of("second").hex()}]
            system_record = {
                "user": {"name": "admin", "roles": ["admin"], "tokens": remaining_tokens}
            }
            await server.commit({"system_change": system_record})
            before = server.node.access()
            await run_once("first")
            await run_once()
            assert server.node.access() is before

    run(scenario)


def test_existing_admin_keeps_its_roles_and_tokens(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            root = {"user": {"name": "root", "roles": ["admin"]}}
            await server.commit({"system_change": root})
            await server.commit({"system_change": {"user": {"name": "admin", "roles": ["reader"]}}})
            (tmp_path / FILE).write_text(digest_of("lost").hex() + "\n")
            await BootstrapAdmin(server.node, tmp_path / FILE, lambda: os.urandom(16)).poll()
            (admin,) = admins(server)
            assert admin.roles == ("admin", "reader")

    run(scenario)


def test_invalid_file_is_proposed_once(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            (tmp_path / FILE).write_text("a token, not its digest")
            bootstrap_admin = BootstrapAdmin(server.node, tmp_path / FILE, lambda: os.urandom(16))
            with pytest.raises(RequestError, match="is invalid"):
                await bootstrap_admin.poll()
            await bootstrap_admin.poll()
            assert server.node.access().records == {}

    run(scenario)


@pytest.mark.parametrize("clients", ["certificates", "both"])
def test_admin_without_its_role_is_not_restored_while_certificates_count(tmp_path, clients):
    async def scenario():
        async with serving(tmp_path) as server:
            await server.commit({"system_change": {"user": {"name": "root", "roles": ["admin"]}}})
            (tmp_path / FILE).write_text(digest_of("stolen").hex())
            file = tmp_path / FILE
            await BootstrapAdmin(server.node, file, lambda: os.urandom(16), clients).poll()
            assert admins(server) == []

    run(scenario)


def test_only_the_unused_hash_in_the_file_is_pending(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            digest = digest_of("first").hex()
            (tmp_path / FILE).write_text(digest)
            bootstrap_admin = BootstrapAdmin(server.node, tmp_path / FILE, lambda: os.urandom(16))
            assert await bootstrap_admin.is_pending(digest)
            assert not await bootstrap_admin.is_pending(digest_of("other").hex())
            await bootstrap_admin.poll()
            assert not await bootstrap_admin.is_pending(digest)

    run(scenario)


def test_polling_continues_after_a_loss_of_leadership(tmp_path):
    bootstrap_admin = BootstrapAdmin(None, tmp_path / FILE, bytes)
    outcomes = [RequestError(Reason.NOT_LEADER, "deposed"), asyncio.CancelledError]
    bootstrap_admin.poll = AsyncMock(side_effect=outcomes)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(bootstrap_admin.run())
    assert bootstrap_admin.poll.await_count == 2
