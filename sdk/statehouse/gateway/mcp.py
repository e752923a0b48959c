"""`/mcp`: the memory tools of `statehouse-mcp` over stateless HTTP, as the token's user."""

import functools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, Final
from urllib.parse import parse_qsl

from mcp.server.transport_security import TransportSecuritySettings
from starlette.types import Message

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.console.logged_ids import ids_in_query
from statehouse.gateway.api import Exchange, McpHandler
from statehouse.gateway.call import Caller
from statehouse.integrations.mcp_server import cli
from statehouse.integrations.mcp_server.memory import Memory

AGENTS_MAX: Final = 16
"""The memories that are kept for each token and namespace. Each makes its writes in turn."""

_memory: ContextVar[Memory] = ContextVar("memory")
"""That of the current request. The MCP library starts its tasks from the request's task."""


def _memories(client: AsyncStatehouse) -> Callable[[str], Memory]:
    return functools.lru_cache(AGENTS_MAX)(functools.partial(Memory, client))


def _for_current_request(tool: cli.Tool) -> cli.Tool:
    @functools.wraps(tool)
    async def call(*arguments: Any, **options: Any) -> Any:
        return await getattr(_memory.get(), tool.__name__)(*arguments, **options)

    return call


@asynccontextmanager
async def mcp_handler(namespace: str, *, read_only: bool) -> AsyncIterator[McpHandler]:
    """Run the MCP server. A URL selects the memory with `?agent=` and `&namespace=`."""
    # This client never connects. It only provides the signatures of the tools.
    template = AsyncStatehouse(credentials="", tracing=False)
    tools = Memory(template, "memory").tools()
    tools = [tool for tool in tools if tool.__name__ in cli.READ_ONLY_TOOLS or not read_only]
    server = cli.server(template, cli.MEMORY, map(_for_current_request, tools))
    app = server.streamable_http_app(
        stateless_http=True,
        json_response=True,
        # The gateway has checked the host.
        transport_security=TransportSecuritySettings(enable_dns_rebinding_protection=False),
    )

    async def handle(exchange: Exchange, caller_in: Callable[[str], Caller], body: bytes) -> None:
        if "idempotency-key" in exchange.headers:
            raise InvalidRequestError("MCP's tools cannot honor an Idempotency-Key; omit it")
        query = dict(parse_qsl(exchange.scope["query_string"].decode("latin-1")))
        query = {"namespace": namespace, "agent": "memory"} | query
        exchange.scope["state"]["named"] = query["namespace"], ids_in_query(query)
        memories = caller_in(query["namespace"]).cached(_memories)
        unread: list[Message] = [{"type": "http.request", "body": body}]

        async def receive() -> Message:
            return unread.pop() if unread else await exchange.receive()

        token = _memory.set(memories(query["agent"]))
        try:
            await app(exchange.scope, receive, exchange.send)
        finally:
            _memory.reset(token)

    async with server.session_manager.run():
        yield handle
