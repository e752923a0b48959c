"""The cache of clients is bounded, and never closes a client that a request is using."""

import asyncio

import pytest
from statehouse.errors import HistoryReplacedError, NotAuthenticatedError
from statehouse.gateway import callers
from statehouse.gateway.callers import Callers

from statehouse import AsyncStatehouse, PermissionDeniedError, StatehouseError
from tests.fixtures import nodes

# A plaintext node, which accepts every token.
server = nodes.server


@pytest.fixture
def run(server):
    def run(scenario):
        async def main():
            cache = Callers(connect, None)
            try:
                await scenario(cache)
            finally:
                await cache.close()

        asyncio.run(main())

    def connect(token):
        if token.startswith("unknown"):
            raise NotAuthenticatedError("unknown token")
        return AsyncStatehouse(server.url)

    return run


async def used(cache, token, error=None):
    login = await cache.acquire(f"Bearer {token}")
    cache.release(login, error)
    return login


def test_an_evicted_client_is_closed_after_its_last_request(run, monkeypatch):
    monkeypatch.setattr(callers, "TOKENS_MAX", 1)

    async def scenario(cache):
        login = await cache.acquire("Bearer a")
        await used(cache, "b")
        assert await login.client.health() == "ok"
        cache.release(login)
        assert await used(cache, "a") is not login
        with pytest.raises(StatehouseError, match="closed"):
            await login.client.get("scout", "key")

    run(scenario)


def test_rejected_tokens_evict_nothing_and_concurrent_requests_share_a_login(run, monkeypatch):
    monkeypatch.setattr(callers, "TOKENS_MAX", 1)

    async def scenario(cache):
        (login,) = set(await asyncio.gather(*(used(cache, "a") for _ in range(5))))
        for token in ("unknown-1", "unknown-2", "", "é", "x" * 1000):
            with pytest.raises(NotAuthenticatedError):
                await used(cache, token)
        assert await used(cache, "a") is login

    run(scenario)


def test_objects_belong_to_one_token_and_namespace_until_a_denial(run, monkeypatch):
    monkeypatch.setattr(callers, "NAMESPACES_MAX", 2)

    def factory(_):
        return object()

    async def scenario(cache):
        async def cached(token, namespace):
            return (await used(cache, token)).caller(namespace).cached(factory)

        first = await cached("a", "one")
        assert first not in (await cached("b", "one"), await cached("a", "two"))
        assert await cached("a", "one") is first
        await used(cache, "a", PermissionDeniedError())
        assert (second := await cached("a", "one")) is not first
        await cached("a", "two"), await cached("a", "three")
        assert await cached("a", "one") is not second
        for error in (NotAuthenticatedError(), HistoryReplacedError()):
            assert await used(cache, "a", error) is not await used(cache, "a")

    run(scenario)
