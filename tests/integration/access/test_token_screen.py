"""Invalid tokens get no client of their own, and do not keep a valid one out."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from statehouse.errors import NotAuthenticatedError
from statehouse.gateway import callers
from statehouse.gateway.database import Database
from statehouse.testing.processes import free_base_port

from tests.helpers.secure_cluster import SecureCluster


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("screen"), nodes=1) as cluster:
        yield cluster


@asynccontextmanager
async def gateway_of(secure, connected):
    """Yield the gateway's callers. Its first address is dead, and `connected` lists its clients."""

    class Recording(Database):
        def _connect(self, token):
            connected.append(token)
            return super()._connect(token)

    url = f"127.0.0.1:{free_base_port(1)},{secure.nodes[0].client_address}"
    database = Recording(url, str(secure.directory / "certs/admin.toml"), 30, {})
    async with database.callers(pytest.fail) as cache:
        yield cache


def test_a_flood_of_invalid_tokens_takes_no_place_in_the_queue_of_logins(secure, monkeypatch):
    monkeypatch.setattr(callers, "LOGINS_WAITING_MAX", 1)
    valid, connected = secure.create_user("ada", roles=["reader"]), []

    async def scenario():
        async with gateway_of(secure, connected) as cache:
            tokens = [*(f"sh_{number:08x}_wrong" for number in range(200)), valid]
            requests = (cache.acquire(f"Bearer {token}") for token in tokens)
            *refusals, login = await asyncio.gather(*requests, return_exceptions=True)
            assert {type(refusal) for refusal in refusals} == {NotAuthenticatedError}
            assert login.user == "ada"
            cache.release(login)

    asyncio.run(scenario())
    assert connected == [valid]


def test_a_refusal_is_not_remembered(secure, monkeypatch):
    monkeypatch.setattr("secrets.token_hex", lambda _: "00000000")
    monkeypatch.setattr("secrets.token_urlsafe", lambda _: "known")

    async def scenario():
        async with gateway_of(secure, []) as cache:
            with pytest.raises(NotAuthenticatedError, match="invalid, expired or revoked"):
                await cache.acquire("Bearer sh_00000000_known")
            await asyncio.to_thread(secure.create_user, "ben", roles=["reader"])
            login = await cache.acquire("Bearer sh_00000000_known")
            assert login.user == "ben"
            cache.release(login)

    asyncio.run(scenario())
