"""With full disks, a node takes access away, but gives none, and not without end."""

from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest
from statehouse.models import Grant
from statehouse_server.node import disk

from statehouse import AsyncStatehouse, StatehouseError
from tests.helpers.served_node import run, serving

EARLY, LATE = datetime(2020, 1, 1, tzinfo=UTC), datetime(2021, 1, 1, tzinfo=UTC)


@asynccontextmanager
async def full_node(tmp_path):
    """Yield the node, a client's `auth`, and the ids of the admin's token and of bob's."""
    async with serving(tmp_path) as served, AsyncStatehouse(served.address) as client:
        auth = client.auth
        await auth.set_user("admin", ["admin"])
        await auth.set_role("support", [Grant(("read", "write"), "default", "support/")])
        await auth.set_role("unused", [Grant(("read",), "default")])
        await auth.set_user("bob", ["support", "writer"])
        tokens = [await auth.create_token(name) for name in ("admin", "bob")]
        await auth.revoke_certificate("a1")
        await auth.revoke_certificates_before("user/eve", LATE)
        served.consensus.set_full_disks("n1", "n2")
        yield served, auth, [token.split("_")[1] for token in tokens]


async def expect_rejection(change):
    with pytest.raises(StatehouseError, match="low disk space"):
        await change


def test_access_can_be_taken_away(tmp_path):
    async def scenario():
        async with full_node(tmp_path) as (_, auth, (admins_token, bobs_token)):
            await auth.revoke_token(bobs_token)
            await auth.set_role("support", [Grant(("read",), "default", "support/eu/")])
            await auth.set_user("bob", ["support", "reader"])
            await auth.set_user("bob", ["support"])
            await auth.remove_role("unused")
            await auth.remove_user("bob")
            await auth.revoke_certificate("b2")
            await auth.revoke_certificates_before("user/bob", EARLY)
            await auth.create_token("admin")
            await auth.revoke_token(admins_token)
            access = await auth.describe()
            (admin,) = access.users
            assert admins_token not in [token.token_id for token in admin.tokens]
            assert sorted(access.revoked_serials) == ["a1", "b2"]

    run(scenario)


def test_no_access_can_be_given(tmp_path):
    async def scenario():
        async with full_node(tmp_path) as (_, auth, _tokens):
            await expect_rejection(auth.set_user("carol", ["reader"]))
            await expect_rejection(auth.set_user("bob", ["operator"]))
            await expect_rejection(auth.create_token("bob"))
            await expect_rejection(auth.set_role("new", [Grant(("read",), "default")]))
            await expect_rejection(auth.set_role("support", [Grant(("read",), "default")]))
            await expect_rejection(auth.set_role("unused", [Grant(("read",))]))
            await expect_rejection(auth.unrevoke_certificate("a1"))
            await expect_rejection(auth.revoke_certificates_before("user/eve", EARLY))

    run(scenario)


def test_revocations_have_a_budget_until_there_is_space_again(tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "REVOCATION_BUDGET_BYTES", 3 * disk.REVOCATION_BYTES_MIN)

    async def scenario():
        async with full_node(tmp_path) as (served, auth, _tokens):
            for serial in ("b1", "b2", "b3"):
                await auth.revoke_certificate(serial)
            await expect_rejection(auth.revoke_certificate("b4"))
            served.consensus.set_full_disks()
            await auth.revoke_certificate("b4")
            served.consensus.set_full_disks("n1", "n2")
            await auth.revoke_certificate("b5")

    run(scenario)
